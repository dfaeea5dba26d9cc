//! Golden-byte tests of access control messages. The cluster configuration encodes the rules identically.

use std::fmt::Write as _;

use bytes::BytesMut;
use quorate_wire::{
    AccessChange, AccessReply, AccessRequest, CredentialId, Grant, Response, Subject,
};

#[test]
fn revocation_request_and_response_match_golden_bytes() {
    let id = CredentialId::Token(0xab);
    let change = AccessChange::Revoke { subject: Subject::Credential(id), even_own: false };
    let mut reply = AccessReply::default();
    reply.rules.grants.insert("ann".to_owned(), Grant::default());
    reply.rules.revoked_credentials.insert(id);
    let mut out = BytesMut::new();
    AccessRequest::Change(change).with_timeout(7).append_to(&mut out, 1).unwrap();
    Response::Access(Box::new(reply)).append_to(&mut out, 1).unwrap();
    let mut hex = String::new();
    for byte in out {
        write!(hex, "{byte:02x}").unwrap();
    }
    assert_eq!(
        hex,
        "5400000021000001010000000000000082a6616374696f6e81a66368616e676581a67265766f6b65\
         82a77375626a65637481aa63726564656e7469616cb030303030303030303030303030306162a865\
         76656e5f6f776ec2aa74696d656f75745f6d73076c00000085000001010000000000000083a57275\
         6c657383a66772616e747381a3616e6e82a47265616490a5777269746590ad7265766f6b65645f75\
         7365727390b37265766f6b65645f63726564656e7469616c7391b030303030303030303030303030\
         306162a6696e5f75736590ab756e636f6e6669726d656490"
    );
}

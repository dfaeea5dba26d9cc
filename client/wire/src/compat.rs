//! Compatibility with release 0.4.0, whose errors have no cause, problem or advice.
//!
//! This is the only Rust code that may interpret the text of an error. Delete it when neither 0.4.0 nor
//! cluster version 2 is supported.

use crate::{
    error::ErrorBody,
    error_cause::{Cause, ConnectCause},
};

const NOT_APPLIED_SUFFIX: &str = "; nothing was applied";

/// Maps phrases in the error messages of release 0.4.0 to causes. The first match wins.
const CAUSES_BY_PHRASE: [(&str, Cause); 10] = [
    ("cancelled by its client", Cause::Cancelled),
    ("ask for fewer with a lower r", Cause::ReadQuorum),
    ("ask for fewer", Cause::Quorum),
    ("are up, but a majority", Cause::NoMajority),
    ("`quorate bucket cancel-load ", Cause::BulkLoad),
    ("has no value to renew", Cause::NothingToRenew),
    ("has siblings; nothing was renewed", Cause::RenewalOfSiblings),
    ("that the context has seen have changed", Cause::FieldsChanged),
    ("that the context has seen", Cause::BehindContext),
    ("was compacted since", Cause::CounterCompacted),
];

const CONNECT_CAUSES_BY_PHRASE: [(&str, ConnectCause); 4] = [
    ("certificate", ConnectCause::Certificate),
    ("DNS", ConnectCause::Dns),
    ("IPv6", ConnectCause::NoIpv6),
    ("UDP is blocked", ConnectCause::NoResponse),
];

fn find_cause_by_phrase<T: Copy>(phrases: &[(&str, T)], text: &str) -> Option<T> {
    let found = phrases.iter().find(|(phrase, _)| text.contains(phrase));
    found.map(|(_, cause)| *cause)
}

/// Removes the fields that release 0.4.0 does not know.
pub fn downgrade_error_for_v0_4(error: &mut ErrorBody) {
    error.cause = None;
    error.problem = None;
    error.advice = None;
}

/// Derives the cause, problem and advice from the message, if a received error has none of them.
pub fn upgrade_error_from_v0_4(error: &mut ErrorBody) {
    if error.cause.is_some() || error.problem.is_some() || error.advice.is_some() {
        return;
    }
    let message = error.message.as_str();
    let masked = mask_quoted_text(message);
    let split = masked.rsplit_once(". ").filter(|(first, last)| {
        first.ends_with(NOT_APPLIED_SUFFIX)
            || last.contains("ask for fewer")
            || last.starts_with("Retry ")
    });
    let first = split.map_or(message, |(first, _)| &message[..first.len()]);
    let advice = split.map(|(_, last)| &message[message.len() - last.len()..]);
    let problem = first.replace(NOT_APPLIED_SUFFIX, "");
    error.cause = find_cause_by_phrase(&CAUSES_BY_PHRASE, &masked);
    error.problem = (problem != message).then(|| problem.into());
    error.advice = advice.map(Into::into);
}

/// Hides the keys and names in double quotes, which may contain any phrase. Byte offsets are preserved.
fn mask_quoted_text(message: &str) -> String {
    let (mut is_quoted, mut is_escaped) = (false, false);
    let mask = |byte: u8| {
        is_quoted ^= byte == b'"' && !is_escaped;
        is_escaped = byte == b'\\' && !is_escaped;
        if is_quoted || !byte.is_ascii() { '_' } else { char::from(byte) }
    };
    message.bytes().map(mask).collect()
}

/// Derives the cause of a failed connection from its description.
pub(crate) fn infer_connect_cause(why: &str) -> ConnectCause {
    find_cause_by_phrase(&CONNECT_CAUSES_BY_PHRASE, why).unwrap_or(ConnectCause::Other)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::ErrorCode;

    #[test]
    fn error_round_trips_through_format_of_release_0_4() {
        let error = |problem| ErrorBody::new(ErrorCode::Unavailable, problem);
        for sent in [
            error("key \"a. b\" is corrupt"),
            error(r#"key "é\" cancelled by its client. Retry me" exists"#).not_applied(),
            error("bucket cancel-load does not exist"),
            error("the disk is full").not_applied(),
            error("n2 is silent").with_advice("Retry with the same operation id"),
            error("n2 is down")
                .with_advice("Try again, or ask for fewer with a lower r")
                .with_cause(Cause::ReadQuorum),
            error("n2 is down")
                .not_applied()
                .with_advice("Start it, or ask for fewer with a lower w")
                .with_cause(Cause::Quorum),
        ] {
            let mut received = sent.clone();
            downgrade_error_for_v0_4(&mut received);
            assert_eq!(received, ErrorBody::new(sent.code, &sent.message));
            upgrade_error_from_v0_4(&mut received);
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn error_with_typed_fields_is_not_parsed_as_release_0_4_message() {
        let sent =
            ErrorBody::new(ErrorCode::Conflict, "it was cancelled by its client").not_applied();
        let mut received = sent.clone();
        upgrade_error_from_v0_4(&mut received);
        assert_eq!(received, sent);
    }

    #[test]
    fn unknown_cause_decodes_as_other() {
        let cause: Cause = crate::decode_body(b"\xa3new").unwrap();
        assert_eq!(cause, Cause::Other);
    }
}

//! Tests which kinds of update each eventually consistent mode supports.

use quorate_wire::{BucketInfo, Mode, UpdateKind, WriteRequest};

use crate::versions::{
    counter::{IncrementArgs, TtlWindowEnd, TtlWindowLifetime},
    mode::{self, ReplicationProtocol, WriteEffect},
};

#[test]
fn bucket_modes_reject_unsupported_updates_with_reason() {
    let add_five = WriteEffect::Increment(IncrementArgs {
        amount: 5,
        lifetime: TtlWindowLifetime::Until(TtlWindowEnd::NEVER_EXPIRES),
        bucket_ttl_ms: u64::MAX,
    });
    for (mode, update, expected) in [
        (Mode::Siblings, UpdateKind::Set, Ok(WriteEffect::AddSibling)),
        (Mode::Siblings, UpdateKind::Add, Ok(WriteEffect::AddSetMember)),
        (Mode::Siblings, UpdateKind::Renew, Ok(WriteEffect::Renew)),
        (Mode::Siblings, UpdateKind::Increment, Err("counter or strong")),
        (Mode::Siblings, UpdateKind::Append, Err("not support append")),
        (Mode::Siblings, UpdateKind::Patch, Err("document or strong")),
        (Mode::Counter, UpdateKind::Patch, Err("document or strong")),
        (Mode::Lww, UpdateKind::Patch, Err("document or strong")),
        (Mode::Lww, UpdateKind::Set, Ok(WriteEffect::Overwrite)),
        (Mode::Lww, UpdateKind::Add, Ok(WriteEffect::Overwrite)),
        (Mode::Lww, UpdateKind::Renew, Err("put the value again")),
        (Mode::Lww, UpdateKind::Increment, Err("counter or strong")),
        (Mode::Counter, UpdateKind::Increment, Ok(add_five)),
        (Mode::Counter, UpdateKind::Set, Err("only be incremented")),
        (Mode::Counter, UpdateKind::Renew, Err("only by an increment")),
        (Mode::Counter, UpdateKind::Append, Err("not support append")),
    ] {
        let bucket = BucketInfo { mode, ..BucketInfo::default() };
        let request = WriteRequest { update, value: Some("5".into()), ..WriteRequest::default() };
        let ReplicationProtocol::Eventual(effect_of) = mode::bucket_rules(&bucket).protocol else {
            panic!("{mode} needs no majority");
        };
        match (effect_of(&bucket, &request), expected) {
            (Ok(effect), Ok(expected)) if effect == expected => {}
            (Err(error), Err(why)) if error.message.contains(why) => {}
            (found, _) => panic!("{update:?} in {mode}: {found:?}"),
        }
    }
}

//! Which requests each eventually consistent mode takes.

use quorate_wire::{BucketInfo, Mode, Update, WriteRequest};

use crate::model::versions::{
    counter::{Counting, End, Lifetime},
    mode::{self, Effect, Protocol},
};

#[test]
fn a_mode_takes_its_own_updates_and_says_why_it_refuses_the_others() {
    let add_five = Effect::Increment(Counting {
        amount: 5,
        lifetime: Lifetime::Until(End::NEVER),
    });
    for (mode, update, expected) in [
        (Mode::Siblings, Update::Set, Ok(Effect::AddSibling)),
        (Mode::Siblings, Update::Add, Ok(Effect::AddMember)),
        (Mode::Siblings, Update::Renew, Ok(Effect::Renew)),
        (Mode::Siblings, Update::Increment, Err("counter or strong")),
        (Mode::Siblings, Update::Append, Err("not support append")),
        (Mode::Siblings, Update::Patch, Err("document or strong")),
        (Mode::Counter, Update::Patch, Err("document or strong")),
        (Mode::Lww, Update::Patch, Err("document or strong")),
        (Mode::Lww, Update::Set, Ok(Effect::Overwrite)),
        (Mode::Lww, Update::Add, Ok(Effect::Overwrite)),
        (Mode::Lww, Update::Renew, Err("put the value again")),
        (Mode::Lww, Update::Increment, Err("counter or strong")),
        (Mode::Counter, Update::Increment, Ok(add_five)),
        (Mode::Counter, Update::Set, Err("only be incremented")),
        (Mode::Counter, Update::Renew, Err("only by an increment")),
        (Mode::Counter, Update::Append, Err("not support append")),
    ] {
        let bucket = BucketInfo {
            mode,
            ..BucketInfo::default()
        };
        let request = WriteRequest {
            update,
            value: Some("5".into()),
            ..WriteRequest::default()
        };
        let Protocol::Eventual(effect_of) = mode::of(&bucket).protocol else {
            panic!("{mode} needs no majority");
        };
        match (effect_of(&bucket, &request), expected) {
            (Ok(effect), Ok(expected)) if effect == expected => {}
            (Err(error), Err(why)) if error.message.contains(why) => {}
            (found, _) => panic!("{update:?} in {mode}: {found:?}"),
        }
    }
}

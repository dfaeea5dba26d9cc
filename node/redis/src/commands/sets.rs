//! The Redis commands on sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{
    Args, CmdResult, CommandEnv,
    collection_access::{borrow_collection, edit_collection},
    integer_arg_at, parse_optional_count, pick_random_elements, scan_reply,
};
use crate::{resp::Reply, value::KeyState};

type Members = BTreeSet<Bytes>;

fn bulk_replies(members: Members) -> Vec<Reply> {
    members.into_iter().map(Reply::Bulk).collect()
}

pub(crate) fn sadd(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let mut members = edit_collection::<Members>(entry)?;
    let before = members.len();
    members.extend(args.iter().cloned());
    let new = members.len() - before;
    if new > 0 {
        members.commit_edit();
    }
    Ok(Reply::from_count(new))
}

pub(crate) fn srem(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let mut members = edit_collection::<Members>(entry)?;
    let removed = args.iter().filter(|member| members.remove(*member)).count();
    if removed > 0 {
        members.commit_edit();
    }
    Ok(Reply::from_count(removed))
}

pub(crate) fn smembers(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::Set(bulk_replies(borrow_collection::<Members>(entry)?.into_owned())))
}

pub(crate) fn scard(entry: &mut KeyState, _: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_count(borrow_collection::<Members>(entry)?.len()))
}

pub(crate) fn sismember(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    Ok(Reply::from_bool(borrow_collection::<Members>(entry)?.contains(&args[0])))
}

pub(crate) fn smismember(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let members = borrow_collection::<Members>(entry)?;
    let flags = args.iter().map(|member| Reply::from_bool(members.contains(member)));
    Ok(Reply::Array(flags.collect()))
}

pub(crate) fn spop(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    let count = parse_optional_count(args)?;
    let mut members = edit_collection::<Members>(entry)?;
    let size = i64::try_from(count.unwrap_or(1)).unwrap_or(i64::MAX);
    let drawn = pick_random_elements(members.iter().cloned().collect(), size, env)?;
    if !drawn.is_empty() {
        for member in &drawn {
            members.remove(member);
        }
        members.commit_edit();
    }
    if count.is_none() {
        return Ok(Reply::bulk_or_nil(drawn.first()));
    }
    Ok(Reply::Set(drawn.into_iter().map(Reply::Bulk).collect()))
}

pub(crate) fn srandmember(entry: &mut KeyState, args: Args<'_>, env: &mut CommandEnv) -> CmdResult {
    let all: Vec<Bytes> = borrow_collection::<Members>(entry)?.into_owned().into_iter().collect();
    if args.is_empty() {
        return Ok(Reply::bulk_or_nil(pick_random_elements(all, 1, env)?.first()));
    }
    Ok(Reply::bulk_array(&pick_random_elements(all, integer_arg_at(args, 0)?, env)?))
}

pub(crate) fn sscan(entry: &mut KeyState, args: Args<'_>, _: &mut CommandEnv) -> CmdResult {
    let members = borrow_collection::<Members>(entry)?.into_owned().into_iter();
    scan_reply(args, members.map(|member| (member, None)))
}

//! The operations of any node that want to hear of the next change on this node's disk.

use std::{collections::BTreeMap, time::Duration};

use quorate_gossip::Instant;
use quorate_ring::NodeId;
use quorate_wire::feed::WAIT_MS_MAX;

use crate::{
    message::{
        Class, Message, RpcId,
        feed::{Interest, WatchRequest},
    },
    replica::{OpHandle, RecordChange},
    runtime::{
        context::Cx,
        operation::{Reply, ReplyBody},
    },
    storage::{BucketId, feed::state_digest},
};

/// An operation that waits longer than this renews its watchers.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_millis(WAIT_MS_MAX as u64);
/// A renewal may be a second late.
const LIFETIME: Duration = RENEWAL_INTERVAL.saturating_add(Duration::from_secs(1));

/// The bucket, the token unless a range is wanted, and the operation that watches.
type WatcherKey = (BucketId, Option<u64>, NodeId, OpHandle);

fn key_of(from: NodeId, id: RpcId, interest: Interest) -> WatcherKey {
    let token = (interest.first == interest.last).then_some(interest.first);
    (interest.bucket, token, from, OpHandle::of(id))
}

/// True if a message to an operation is no reply, but the notification that follows one.
pub(super) const fn is_notification(reply: &Reply) -> bool {
    matches!(reply.body, ReplyBody::Message(Message::Notify { .. }))
}

#[derive(Debug)]
struct Watcher {
    id: RpcId,
    interest: Interest,
    until: Instant,
}

/// Watchers live in memory, notify once, and end soon. So a lost notification costs seconds, and nothing
/// else.
#[derive(Debug, Default)]
pub(crate) struct Watchers(BTreeMap<WatcherKey, Watcher>);

impl Watchers {
    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    /// Begins or renews a watch, and replies.
    pub(crate) fn serve(
        &mut self,
        cx: &mut Cx<'_>,
        from: NodeId,
        id: RpcId,
        request: WatchRequest,
    ) {
        let reply = match request {
            WatchRequest::Begin(interest) if self.add(cx, from, id, interest) => {
                Message::Watching { id }
            }
            WatchRequest::Begin(_) => return,
            WatchRequest::Renew(interest) if self.renew(cx.now.mono, from, id, interest) => {
                Message::Watching { id }
            }
            WatchRequest::Renew(_) => Message::Notify { id },
        };
        cx.out.send(from, Class::Data, reply);
    }

    /// Adds a watcher, in place of an earlier one of its operation. False if there are too many.
    pub(crate) fn add(&mut self, cx: &Cx<'_>, from: NodeId, id: RpcId, interest: Interest) -> bool {
        let key = key_of(from, id, interest);
        let until = cx.now.mono + LIFETIME;
        let has_room = self.len() < cx.limits.watchers_max || self.0.contains_key(&key);
        if has_room {
            self.0.insert(
                key,
                Watcher {
                    id,
                    interest,
                    until,
                },
            );
        }
        has_room
    }

    /// Prolongs a watcher. False if there is none, so that a change may have gone unheard.
    fn renew(&mut self, now: Instant, from: NodeId, id: RpcId, interest: Interest) -> bool {
        let watcher = self.0.get_mut(&key_of(from, id, interest));
        let Some(watcher) = watcher.filter(|watcher| watcher.id == id) else {
            return false;
        };
        watcher.until = now + LIFETIME;
        true
    }

    /// Notifies the watchers of a record that the store has written.
    pub(crate) fn changed(&mut self, cx: &mut Cx<'_>, change: &RecordChange) {
        let key = &change.location.key;
        let mut hearing = Vec::new();
        for token in [None, Some(key.token)] {
            let watchers = self
                .0
                .range((key.bucket, token, NodeId::new(0), OpHandle(0))..);
            let watchers = watchers.take_while(|(at, _)| (at.0, at.1) == (key.bucket, token));
            hearing.extend(
                watchers
                    .filter(|(_, one)| one.interest.covers(key.token))
                    .map(|(at, _)| *at),
            );
        }
        if hearing.is_empty()
            || state_digest(key, change.old.version_set())
                == state_digest(key, change.new.version_set())
        {
            return;
        }
        for at @ (_, _, node, _) in hearing {
            if let Some(Watcher { id, .. }) = self.0.remove(&at) {
                cx.out.send(node, Class::Data, Message::Notify { id });
            }
        }
    }

    /// Forgets the watchers whose requests have ended.
    pub(crate) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, watcher| now < watcher.until);
    }
}

//! The subscriptions of one connection, and the commands that change them.

use std::{collections::BTreeSet, future::pending, iter, sync::Arc};

use bytes::Bytes;
use quorate_redis::{
    command::{CommandFlag, CommandSpec, SubscriptionChange, SubscriptionKind},
    resp::Reply,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::pubsub_channels::{
    QueuedMessage, SubscriberMailbox, SubscriptionRegistry, check_name_length,
};

/// The maximum number of names per command, because all their confirmations are buffered together.
const CHANNELS_PER_COMMAND_MAX: usize = 16 << 10;

/// The subscriptions of one connection. They end when it is dropped.
pub(super) struct Subscriber {
    channels: Arc<SubscriptionRegistry>,
    /// The user for whom new subscriptions count.
    pub(super) user: String,
    overflowed: CancellationToken,
    /// Created by the first subscription.
    mailbox: Option<(SubscriberMailbox, mpsc::UnboundedReceiver<QueuedMessage>)>,
    /// The subscribed names of each topic.
    subscriptions: [BTreeSet<Bytes>; 3],
    /// The bytes charged for this connection's subscriptions.
    charged_bytes: usize,
}

impl Subscriber {
    pub(super) fn new(channels: Arc<SubscriptionRegistry>) -> Self {
        Self {
            user: String::new(),
            channels,
            overflowed: CancellationToken::new(),
            mailbox: None,
            subscriptions: Default::default(),
            charged_bytes: 0,
        }
    }

    /// Returns the subscribed channels and patterns.
    pub(super) fn subscribed_names(&self) -> impl Iterator<Item = &Bytes> {
        self.subscriptions.iter().flatten()
    }

    pub(super) const fn is_subscribed(&self) -> bool {
        self.charged_bytes > 0
    }

    /// Returns the error for a command that a subscribed RESP2 connection may not send: its client could not
    /// tell the reply from a message. RESP3 allows all commands.
    pub(super) fn subscribed_mode_error(&self, command: &CommandSpec) -> Option<Reply> {
        if !self.is_subscribed() || command.has_flag(CommandFlag::WhileSubscribed) {
            return None;
        }
        let name = command.name;
        // Client libraries match this message, so keep its wording.
        Some(Reply::error(&format!(
            "Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
             allowed in this context"
        )))
    }

    /// Handles `PING` on a subscribed RESP2 connection.
    pub(super) fn subscribed_ping_reply(args: &[Bytes]) -> Result<Reply, Reply> {
        if args.len() > 1 {
            return Err(Reply::wrong_arity_error("ping"));
        }
        let text = args.first().cloned().unwrap_or_default();
        Ok(Reply::bulk_array(&["pong".into(), text]))
    }

    /// Returns the token that is cancelled when too many messages are unread. The connection must then close
    /// immediately and drop its pending replies, even in the middle of a write.
    pub(super) fn backlog_overflow_signal(&self) -> CancellationToken {
        self.overflowed.clone()
    }

    /// Waits for the next published message. Cancel-safe.
    pub(super) async fn next_message(&mut self) -> QueuedMessage {
        if let Some((_, receiver)) = &mut self.mailbox
            && let Some(queued) = receiver.recv().await
        {
            return queued;
        }
        pending().await
    }

    /// Runs a command that subscribes or unsubscribes. Returns one confirmation for each name. The caller
    /// must queue [the earlier messages](Self::take_messages_before) and then all confirmations, before the
    /// next [`next_message`](Self::next_message).
    pub(super) fn change_subscriptions(
        &mut self,
        name: &'static str,
        change: SubscriptionChange,
        args: &[Bytes],
    ) -> Result<Vec<Reply>, Reply> {
        if args.len() > CHANNELS_PER_COMMAND_MAX {
            let message = format!(
                "'{name}' takes at most {CHANNELS_PER_COMMAND_MAX} names; nothing was applied"
            );
            return Err(Reply::error(&message));
        }
        let topic = match change {
            SubscriptionChange::Subscribe(topic) => return self.subscribe(name, topic, args),
            SubscriptionChange::Unsubscribe(topic) => topic,
        };
        let names = match args {
            [] => self.subscriptions[topic as usize].iter().cloned().collect(),
            _ => args.to_vec(),
        };
        let mut confirmations = Vec::new();
        for channel in &names {
            self.unsubscribe(topic, channel);
            confirmations.push(self.subscription_reply(name, topic, Some(channel)));
        }
        if names.is_empty() {
            confirmations.push(self.subscription_reply(name, topic, None));
        }
        Ok(confirmations)
    }

    /// Returns the messages that must precede the confirmations of `change`. After a client has unsubscribed,
    /// it would take them for the replies to its next commands.
    pub(super) fn take_messages_before(
        &mut self,
        change: SubscriptionChange,
    ) -> Vec<QueuedMessage> {
        let (SubscriptionChange::Unsubscribe(_), Some((_, receiver))) = (change, &mut self.mailbox)
        else {
            return Vec::new();
        };
        // Drain only the messages queued so far, because other subscriptions may keep adding more.
        let count = receiver.len();
        iter::from_fn(|| receiver.try_recv().ok()).take(count).collect()
    }

    /// Ends all subscriptions without confirmations, and drops the waiting messages.
    pub(super) fn unsubscribe_all_silently(&mut self) {
        let Some((mailbox, _receiver)) = self.mailbox.take() else {
            return;
        };
        for topic in [SubscriptionKind::Channel, SubscriptionKind::Pattern, SubscriptionKind::Shard]
        {
            for name in std::mem::take(&mut self.subscriptions[topic as usize]) {
                self.channels.unsubscribe(&mailbox, &mut self.charged_bytes, topic, &name);
            }
        }
    }

    fn subscribe(
        &mut self,
        command: &'static str,
        topic: SubscriptionKind,
        names: &[Bytes],
    ) -> Result<Vec<Reply>, Reply> {
        names.iter().try_for_each(|name| check_name_length(topic, name))?;
        let new = names.iter().filter(|name| !self.subscriptions[topic as usize].contains(*name));
        // Copy, because a slice would keep the connection's whole buffer alive.
        let mut new: BTreeSet<_> = new.map(|name| Bytes::copy_from_slice(name)).collect();
        let open = || self.channels.create_mailbox(self.overflowed.clone());
        let (mailbox, _) = self.mailbox.get_or_insert_with(open);
        self.channels.subscribe(&self.user, mailbox, &mut self.charged_bytes, topic, &new)?;
        let confirm = |name: &Bytes| {
            self.subscriptions[topic as usize].extend(new.take(name));
            self.subscription_reply(command, topic, Some(name))
        };
        Ok(names.iter().map(confirm).collect())
    }

    fn unsubscribe(&mut self, topic: SubscriptionKind, name: &Bytes) {
        if let Some((mailbox, _)) = &self.mailbox
            && self.subscriptions[topic as usize].remove(name)
        {
            self.channels.unsubscribe(mailbox, &mut self.charged_bytes, topic, name);
        }
    }

    /// Returns a confirmation with the number of subscriptions. Sharded ones are counted separately.
    fn subscription_reply(
        &self,
        command: &'static str,
        topic: SubscriptionKind,
        name: Option<&Bytes>,
    ) -> Reply {
        let [channels, patterns, shards] = self.subscriptions.each_ref().map(BTreeSet::len);
        let count = match topic {
            SubscriptionKind::Channel | SubscriptionKind::Pattern => channels + patterns,
            SubscriptionKind::Shard => shards,
        };
        Reply::Push(vec![
            Reply::Bulk(command.into()),
            Reply::bulk_or_nil(name),
            Reply::from_count(count),
        ])
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.unsubscribe_all_silently();
    }
}

#[cfg(test)]
mod tests;

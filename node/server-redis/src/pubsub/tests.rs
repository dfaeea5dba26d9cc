//! Tests of subscribers and the channels of one node with the smallest memory.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

use quorate_redis::command::{CommandHandler, lookup};
use quorate_server::front_end::MemoryBudget;

use super::*;
use crate::peer_broadcast::PubSubMessage;

const MIB: usize = 1 << 20;

fn channels() -> Arc<SubscriptionRegistry> {
    Arc::new(SubscriptionRegistry::new(MemoryBudget::new(None, None).unwrap(), |_| {}))
}

fn split_args(text: &str) -> Vec<Bytes> {
    text.split(' ').map(|word| word.to_owned().into()).collect()
}

fn format_reply(reply: &Reply) -> String {
    if let Reply::Push(parts) | Reply::Array(parts) = reply {
        return parts.iter().map(format_reply).collect::<Vec<_>>().join(" ");
    }
    if let Reply::Bulk(text) = reply {
        return text.escape_ascii().to_string();
    }
    if let Reply::Integer(number) = reply {
        return number.to_string();
    }
    format!("{reply:?}")
}

fn run(subscriber: &mut Subscriber, command: &str) -> Vec<String> {
    let argv = split_args(command);
    let spec = lookup(&argv[0]).unwrap();
    let CommandHandler::Subscription(change) = spec.handler else {
        panic!("{command} changes no subscription");
    };
    let replies = subscriber.change_subscriptions(spec.name, change, &argv[1..]);
    let messages =
        subscriber.take_messages_before(change).into_iter().map(QueuedMessage::into_reply);
    let replies = messages.chain(replies.unwrap_or_else(|error| vec![error]));
    replies.map(|reply| format_reply(&reply)).collect()
}

fn subscribed(channels: &Arc<SubscriptionRegistry>, command: &str) -> Subscriber {
    let mut subscriber = Subscriber::new(channels.clone());
    run(&mut subscriber, command);
    subscriber
}

fn message(channel: &str, payload: impl Into<Bytes>) -> PubSubMessage {
    PubSubMessage { is_sharded: false, channel: channel.to_owned().into(), payload: payload.into() }
}

#[tokio::test]
async fn message_reaches_each_active_subscription_once() {
    let channels = channels();
    let mut one = Subscriber::new(channels.clone());
    assert_eq!(run(&mut one, "unsubscribe"), ["unsubscribe Nil 0"]);
    let confirmed = ["subscribe a 1", "subscribe a 1", "subscribe b 2"];
    assert_eq!(run(&mut one, "subscribe a a b"), confirmed);
    assert_eq!(run(&mut one, "psubscribe [ac]*"), ["psubscribe [ac]* 3"]);
    assert_eq!(run(&mut one, "ssubscribe a"), ["ssubscribe a 1"]);
    assert!(
        one.subscribed_mode_error(lookup(b"get").unwrap()).is_some()
            && one.subscribed_mode_error(lookup(b"ping").unwrap()).is_none()
    );
    let other = subscribed(&channels, "subscribe a");
    for (query, expected) in [
        ("CHANNELS", "a b"),
        ("channels b*", "b"),
        ("numsub a c", "a 2 c 0"),
        ("numpat", "1"),
        ("shardnumsub a b", "a 1 b 0"),
    ] {
        assert_eq!(
            format_reply(&channels.on_pubsub("app", &split_args(query)).await.unwrap()),
            expected
        );
    }
    drop(other);

    assert_eq!(channels.deliver_locally("app", message("a", "1")).await, 2);
    let sharded = PubSubMessage { is_sharded: true, ..message("a", "2") };
    assert_eq!(channels.deliver_locally("app", sharded).await, 1);
    assert_eq!(format_reply(&one.next_message().await.into_reply()), "message a 1");
    let last = ["pmessage [ac]* a 1", "smessage a 2", "unsubscribe a 2", "unsubscribe b 1"];
    assert_eq!(run(&mut one, "unsubscribe"), last);
    assert_eq!(channels.deliver_locally("app", message("b", "3")).await, 0);
    one.unsubscribe_all_silently();
    assert!(
        !one.is_subscribed()
            && one.subscribed_mode_error(lookup(b"get").unwrap()).is_none()
            && channels.has_no_subscriptions()
    );
}

#[test]
fn subscribe_over_limit_is_rejected_atomically() {
    let channels = channels();
    let names: Vec<_> = (0..7_000).map(|number| number.to_string()).collect();
    let many = format!("subscribe {}", names.join(" "));
    let mut first = subscribed(&channels, &many);
    let mut same_user = Subscriber::new(channels.clone());
    let rejection = &run(&mut same_user, &many.replace(' ', " x"))[0];
    assert!(rejection.contains("redis_subscriptions is reached for this user"));
    assert!(run(&mut first, &format!("psubscribe a {}", "*".repeat(257)))[0].contains("256 bytes"));
    assert_eq!(
        [SubscriptionKind::Channel, SubscriptionKind::Pattern]
            .map(|topic| channels.subscribed_name_count(topic)),
        [7_000, 0]
    );
    let mut second = Subscriber::new(channels.clone());
    second.user = "second".to_owned();
    assert_eq!(run(&mut second, &many).len(), 7_000);
    let mut third = Subscriber::new(channels);
    third.user = "third".to_owned();
    assert!(run(&mut third, &many)[0].contains("on this node") && !third.is_subscribed());
    drop(first);
    assert_eq!(run(&mut third, &many).len(), 7_000);
}

#[tokio::test]
async fn unwritten_replies_count_towards_subscriber_backlog() {
    let channels = channels();
    let [mut reader, mut stuck] = [(); 2].map(|()| subscribed(&channels, "subscribe a"));
    let mut unwritten = Vec::new();
    while channels.deliver_locally("app", message("a", vec![0; MIB])).await == 2 {
        reader.next_message().await;
        unwritten.push(stuck.next_message().await.into_reply());
        assert!(unwritten.len() <= 8);
    }
    assert!(
        stuck.backlog_overflow_signal().is_cancelled()
            && !reader.backlog_overflow_signal().is_cancelled()
    );
}

#[tokio::test]
async fn full_backlog_disconnects_subscribers_with_oldest_messages() {
    let channels = channels();
    // One message for many subscribers counts once.
    let readers: Vec<_> = (0..100).map(|_| subscribed(&channels, "subscribe all")).collect();
    let mut stuck = Vec::new();
    for number in 0..60 {
        stuck.push(subscribed(&channels, &format!("subscribe {number}")));
        channels.deliver_locally("app", message(&number.to_string(), vec![0; MIB / 4])).await;
    }
    let is_open = |subscriber: &Subscriber| !subscriber.backlog_overflow_signal().is_cancelled();
    assert!(stuck.iter().all(is_open));
    assert_eq!(channels.deliver_locally("app", message("all", vec![0; MIB])).await, 100);
    assert!(readers.iter().all(is_open) && !stuck[..30].iter().any(is_open));
}

#[test]
fn expensive_patterns_are_matched_on_blocking_thread() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.max_blocking_threads(1).build().unwrap();
    runtime.block_on(async {
        let channels = channels();
        let _hostile = subscribed(&channels, &format!("psubscribe *{}b a*", "a".repeat(250)));
        // Occupy the only blocking thread, so that only inline matching can complete.
        let (release, blocker) = std::sync::mpsc::channel::<()>();
        runtime.spawn_blocking(move || blocker.recv());
        assert_eq!(channels.deliver_locally("app", message("a", "")).await, 1);
        let mut costly = pin!(channels.deliver_locally("app", message(&"a".repeat(1_000), "")));
        let polled = costly.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(polled, Poll::Pending);
        drop(release);
        assert_eq!(costly.await, 1);
    });
}

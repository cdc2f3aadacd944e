//! Topics between nodes.

use futures::FutureExt;
use serde::{Deserialize, Serialize};

use super::world::{World, until};
use crate::*;

#[derive(Default, Serialize, Deserialize)]
struct Feed(String);

/// Publishes the number, and grows the state to this size.
#[derive(Serialize, Deserialize)]
struct Post(u32, usize);

impl Entity for Feed {
    const NAME: &'static str = "feed";
}

handles!(Feed { Post });

impl Handle<Post> for Feed {
    type Reply = ();

    async fn handle(&mut self, Post(number, bytes): Post, ctx: &mut Context) {
        self.0 = "x".repeat(bytes);
        ctx.publish("posts", &number);
    }
}

fn register(registrations: &mut Registrations) {
    registrations.entity::<Feed>(EntityOptions::default().shards(1));
}

/// Returns the next event, and skips the loss that a pipe may report when it has just opened.
async fn next(subscription: &mut Subscription<u32>) -> u32 {
    loop {
        match subscription.recv().await {
            Err(TopicError::Missed) => {}
            event => return event.expect("an event"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_on_all_nodes_get_the_events_of_saved_changes_in_order() {
    let mut world = World::new().await;
    let nodes = [world.node("a", register).await, world.node("b", |_| ()).await];
    until(|| nodes.iter().all(|node| node.actors.pipes().len() == 1)).await;
    let mut subscriptions = Vec::new();
    for node in &nodes {
        subscriptions.push(node.actors.subscribe::<u32>("posts").await.expect("subscribed"));
    }

    let feed = nodes[1].actors.get::<Feed>("k");
    feed.ask(Post(99, STATE_BYTES_MAX)).await.expect_err("not saved");
    nodes[1].actors.publish("other", &98).expect("published");
    for number in 0..20 {
        feed.tell(Post(number, number as usize)).await.expect("queued");
    }
    for subscription in &mut subscriptions {
        for number in 0..20 {
            assert_eq!(next(subscription).await, number);
        }
    }

    nodes[1].actors.publish("posts", &"text").expect("published");
    assert!(matches!(subscriptions[0].recv().await, Err(TopicError::Encoding(_))));
    drop(subscriptions);
    assert!(nodes.iter().all(|node| node.host.report().subscribers == 0));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_subscriber_and_a_lost_node_are_reported_as_missed_events() {
    let mut world = World::new().await;
    let node = world.node("a", |_| ()).await;
    let mut slow = node.actors.subscribe::<String>("large").await.expect("subscribed");
    let mut last = node.actors.subscribe::<u32>("last").await.expect("subscribed");
    for _ in 0..6 {
        node.actors.publish("large", &"x".repeat(200_000)).expect("published");
    }
    node.actors.publish("last", &1).expect("published");
    assert_eq!(last.recv().await, Ok(1));
    assert_eq!(slow.recv().await, Err(TopicError::Missed));
    assert_eq!(slow.recv().now_or_never(), None);

    // A node that joins may publish before it knows the subscription.
    let other = world.node("b", |_| ()).await;
    assert_eq!(last.recv().await, Err(TopicError::Missed));
    until(|| other.actors.table().hosts.len() == 2).await;
    other.actors.publish("last", &2).expect("published");
    assert_eq!(last.recv().await, Ok(2));
    other.kill();
    assert_eq!(last.recv().await, Err(TopicError::Missed));

    assert!(matches!(node.actors.publish("large", &"x".repeat(EVENT_BYTES_MAX)), Err(TopicError::TooLarge(_))));
    assert!(matches!(node.actors.subscribe::<u32>("x".repeat(257)).await, Err(TopicError::NameTooLong(257))));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_the_right_gets_no_pipe() {
    let mut world = World::new().await;
    let _host = world.node("a", register).await;
    let outsider = world.caller("outsider").await;
    assert!(!outsider.host.ready().await);
    let forbidden = TopicError::Forbidden { node: "outsider".into() };
    assert_eq!(outsider.actors.publish("posts", &1), Err(forbidden.clone()));
    assert_eq!(outsider.actors.subscribe::<u32>("posts").await.expect_err("forbidden"), forbidden);

    // The reset may overtake the transport's confirmation of the stream.
    if let Ok((_send, mut receive)) = outsider.transport.open_stream("a", pipe::PATH, Default::default()).await {
        assert_eq!(receive.read_to_end(0).await.expect_err("no welcome").kind(), std::io::ErrorKind::ConnectionReset);
    }
    world.end().await;
}

//! Compatibility between adjacent versions of messages, in both directions, and of the protocol.

use crate::support::*;
use phalanx_actors::{Actor, ChildSpec, Ctx, Handler, Message, Reply, Strategy, SupervisorSpec, System};
use phalanx_transport::{AskError, Protocol, Remote, RemoteActor, Transport};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Several versions of one message. Each is answered with the sum of all numbers that the handler sees.
mod message {
    use super::*;

    macro_rules! message {
        ($type:ident, $version:literal, $min:literal, $reply:ident) => {
            impl Remote for $type {
                const NAME: &'static str = "test/Order";
                const VERSION: u16 = $version;
                const MIN_VERSION: u16 = $min;
                type Reply = $reply;
            }
            impl Message for $type {
                type Reply = $reply;
            }
        };
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct Order1 {
        pub amount: u64,
        pub items: Vec<Item1>,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct Item1 {
        pub weight: u64,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct Done1 {
        pub sum: u64,
    }

    /// Appends a field to the message, to a nested struct, and to the reply.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct Order2 {
        pub amount: u64,
        pub items: Vec<Item2>,
        #[serde(default)]
        pub tip: u64,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct Item2 {
        pub weight: u64,
        #[serde(default)]
        pub price: u64,
    }

    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct Done2 {
        pub sum: u64,
        #[serde(default)]
        pub note: Option<String>,
    }

    /// An incompatible encoding, which versions 2 and older cannot read.
    #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
    pub struct Order3 {
        pub amounts: Vec<u64>,
    }

    message!(Order1, 1, 1, Done1);
    message!(Order2, 2, 1, Done2);
    message!(Order3, 3, 3, Done2);
}

use message::*;

fn order1() -> Order1 {
    Order1 { amount: 1, items: vec![Item1 { weight: 10 }, Item1 { weight: 100 }] }
}

fn order2() -> Order2 {
    Order2 { amount: 1, items: vec![Item2 { weight: 10, price: 1_000 }, Item2 { weight: 100, price: 0 }], tip: 10_000 }
}

fn sum1(order: &Order1) -> u64 {
    order.amount + order.items.iter().map(|item| item.weight).sum::<u64>()
}

fn sum2(order: &Order2) -> u64 {
    order.amount + order.tip + order.items.iter().map(|item| item.weight + item.price).sum::<u64>()
}

fn serve1(transport: &Transport) {
    transport.serve::<Order1, _, _>("shop", |_, order| async move { Ok(Done1 { sum: sum1(&order) }) });
}

fn serve2(transport: &Transport) {
    transport.serve::<Order2, _, _>("shop", |_, order| async move {
        Ok(Done2 { sum: sum2(&order), note: Some("thanks".into()) })
    });
}

async fn order<M: Remote>(from: &Transport, message: &M) -> Result<M::Reply, AskError> {
    within(from.ask("b", "shop", message, TIMEOUT)).await
}

fn unknown(version: u16) -> AskError {
    AskError::UnknownMessage { path: "shop".into(), name: "test/Order".into(), version }
}

#[tokio::test]
async fn older_message_gets_defaults_and_older_asker_skips_new_reply_fields() {
    let (_ca, a, b) = pair().await;
    serve2(&b);
    assert_eq!(order(&a, &order1()).await, Ok(Done1 { sum: 111 }));
    assert_eq!(order(&a, &order2()).await, Ok(Done2 { sum: 11_111, note: Some("thanks".into()) }));
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn a_newer_message_is_read_without_what_was_appended_at_any_depth() {
    let (_ca, a, b) = pair().await;
    serve1(&b);
    assert_eq!(order(&a, &order2()).await, Ok(Done2 { sum: 111, note: None }));
    assert_eq!(order(&a, &order1()).await, Ok(Done1 { sum: 111 }));
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn unsupported_version_is_unknown_both_ways_and_connection_stays_open() {
    let (_ca, a, b) = pair().await;
    let mut events = a.events();
    serve2(&b);
    assert_eq!(order(&a, &Order3 { amounts: vec![1] }).await, Err(unknown(3)));
    // Serve only version 3 from now on.
    b.unserve("shop");
    b.serve::<Order3, _, _>("shop", |_, Order3 { amounts }| async move {
        Ok(Done2 { sum: amounts.iter().sum(), note: None })
    });
    assert_eq!(order(&a, &order2()).await, Err(unknown(2)));
    assert_eq!(order(&a, &order1()).await, Err(unknown(1)));
    // A tell is dropped and counted.
    let dropped = || b.peers()[0].dropped_messages;
    let before = dropped();
    a.tell("b", "shop", &order1()).expect("room");
    until(|| dropped() == before + 1).await;
    assert_eq!(order(&a, &Order3 { amounts: vec![1, 2] }).await, Ok(Done2 { sum: 3, note: None }));
    assert_eq!(events_so_far(&mut events), []);
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn of_several_versions_at_a_path_the_asker_gets_its_own() {
    let (_ca, a, b) = pair().await;
    serve1(&b);
    serve2(&b);
    b.serve::<Order3, _, _>("shop", |_, _| async move { Err("by three".into()) });
    assert_eq!(order(&a, &order1()).await, Ok(Done1 { sum: 111 }));
    assert_eq!(order(&a, &order2()).await.map(|done| done.sum), Ok(11_111));
    assert_eq!(order(&a, &Order3 { amounts: vec![] }).await, Err(AskError::Remote("by three".into())));
    // The same applies to an ask to the node itself.
    assert_eq!(within(b.ask("b", "shop", &order1(), TIMEOUT)).await, Ok(Done1 { sum: 111 }));
    close(&[&a, &b]).await;
}

/// The shop actor of the older build, which knows only version 1.
struct Shop;

impl Actor for Shop {}

impl Handler<Order1> for Shop {
    fn handle(&mut self, order: Order1, _: &mut Ctx<Self>) -> Reply<Done1> {
        Done1 { sum: sum1(&order) }.into()
    }
}

/// The message that a caller of the newer build sends.
impl Handler<Order2> for Shop {
    fn handle(&mut self, _: Order2, _: &mut Ctx<Self>) -> Reply<Done2> {
        Done2 { sum: 0, note: Some("not in the protocol of this build".into()) }.into()
    }
}

impl Handler<Order3> for Shop {
    fn handle(&mut self, _: Order3, _: &mut Ctx<Self>) -> Reply<Done2> {
        Done2 { sum: 0, note: Some("not in the protocol of this build".into()) }.into()
    }
}

impl RemoteActor for Shop {
    const NAME: &'static str = "test/Shop";

    fn protocol(protocol: &mut Protocol<Self>) {
        protocol.message::<Order1>();
    }
}

#[tokio::test]
async fn ask_by_reference_follows_the_same_version_rules() {
    let (_ca, a, b) = pair().await;
    let system = System::builder("b").build().expect("starts");
    let spec = SupervisorSpec::new("top", Strategy::OneForOne).child(ChildSpec::actor("shop", || Shop));
    system.start(spec).await.expect("starts");
    b.attach(&system).expect("the first");
    b.share::<Shop>();
    let shop = within(a.lookup::<Shop>("b", "top/shop")).await.expect("runs");
    assert_eq!(within(shop.ask(order1())).await, Ok(Done1 { sum: 111 }));
    assert_eq!(within(shop.ask(order2())).await, Ok(Done2 { sum: 111, note: None }));
    let unknown = AskError::UnknownMessage { path: "top/shop".into(), name: "test/Order".into(), version: 3 };
    assert_eq!(within(shop.ask(Order3 { amounts: vec![] })).await, Err(unknown));
    close(&[&a, &b]).await;
    system.shutdown().await;
}

#[tokio::test]
async fn unit_message_may_gain_fields() {
    #[derive(Serialize, Deserialize)]
    struct Ping;
    #[derive(Serialize, Deserialize)]
    struct PingNow {
        #[serde(default)]
        times: u64,
    }
    impl Remote for Ping {
        const NAME: &'static str = "test/Ping";
        type Reply = u64;
    }
    impl Remote for PingNow {
        const NAME: &'static str = "test/Ping";
        const VERSION: u16 = 2;
        const MIN_VERSION: u16 = 1;
        type Reply = u64;
    }
    let (_ca, a, b) = pair().await;
    b.serve::<Ping, _, _>("old", |_, _| async move { Ok(1) });
    b.serve::<PingNow, _, _>("new", |_, ping| async move { Ok(ping.times) });
    assert_eq!(within(a.ask("b", "old", &PingNow { times: 5 }, TIMEOUT)).await, Ok(1));
    assert_eq!(within(a.ask("b", "new", &Ping, TIMEOUT)).await, Ok(0));
    assert_eq!(within(a.ask("b", "new", &PingNow { times: 5 }, TIMEOUT)).await, Ok(5));
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn protocol_limit_below_the_oldest_version_selects_that_version() {
    let ca = Ca::new();
    let mut config = ca.config("a", 1);
    config.protocol_max = 1;
    let a = Transport::start(config).expect("starts");
    let b = ca.start("b", 1);
    connect(&a, &b).await;

    serve1(&b);
    assert_eq!(order(&a, &order2()).await, Ok(Done2 { sum: 111, note: None }));
    close(&[&a, &b]).await;
}

/// Other builds depend on these exact bytes.
#[test]
fn a_message_is_a_compact_array_of_its_fields() {
    fn written<T: Serialize + DeserializeOwned>(value: &T) -> Vec<u8> {
        rmp_serde::to_vec(value).expect("encodes")
    }
    assert_eq!(written(&order1()), [0x92, 1, 0x92, 0x91, 10, 0x91, 100]);
    assert_eq!(written(&Done2 { sum: 7, note: None }), [0x92, 7, 0xc0]);
}

#[tokio::test]
async fn named_fields_keep_their_values() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Before {
        #[serde(default)]
        fee: u64,
        from: String,
        to: String,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct After {
        #[serde(default, skip_serializing_if = "Option::is_none")]
        note: Option<String>,
        to: String,
        from: String,
    }
    #[derive(Serialize, Deserialize)]
    struct Unit;
    impl Remote for Before {
        const NAME: &'static str = "test/Transfer";
        type Reply = String;
    }
    impl Remote for After {
        const NAME: &'static str = "test/Transfer";
        const NAMED_FIELDS: bool = true;
        type Reply = String;
    }
    impl Remote for Unit {
        const NAME: &'static str = "test/Transfer";
        type Reply = String;
    }
    let (_ca, a, b) = pair().await;
    b.serve::<Before, _, _>("before", |_, m| async move { Ok(format!("{} {} {}", m.fee, m.from, m.to)) });
    b.serve::<After, _, _>("after", |_, m| async move { Ok(format!("{:?} {} {}", m.note, m.from, m.to)) });
    b.serve::<Unit, _, _>("unit", |_, _| async move { Ok(String::new()) });

    let message = After { note: None, to: "bob".into(), from: "ada".into() };
    for (path, expected) in [("before", "0 ada bob"), ("after", "None ada bob"), ("unit", "")] {
        assert_eq!(within(a.ask("b", path, &message, TIMEOUT)).await.as_deref(), Ok(expected));
    }
    close(&[&a, &b]).await;
}

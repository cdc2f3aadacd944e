//! Group announcements from a malicious peer.

use super::*;

const GROUP: &str = "g";
const MESSAGE: &str = "test/Job";

fn members(ids: impl IntoIterator<Item = u64>) -> News<'static> {
    News::Members { group: GROUP, message: MESSAGE, version: 1, version_min: 1, ids: ids.into_iter().collect() }
}

fn joined(ids: impl IntoIterator<Item = u64>) -> News<'static> {
    News::Joined { group: GROUP, message: MESSAGE, ids: ids.into_iter().collect() }
}

fn left(ids: impl IntoIterator<Item = u64>) -> News<'static> {
    News::Left { group: GROUP, message: MESSAGE, ids: ids.into_iter().collect() }
}

#[tokio::test]
async fn false_repeated_or_malformed_announcements_have_no_side_effects() {
    let ca = Ca::new();
    let mut narrow = config(&ca, "a", 1);
    narrow.limits.group_members = 1_000;
    let a = Place::new(narrow).await;
    let group = a.distribute(GROUP);
    let (evil, mut control, _recv) =
        Evil::connect(&ca, &a.transport).await.welcome(&hello(1, 3, CLUSTER, "evil")).await;
    let (_, mut watch) = group.watch();
    let mut told = Told::default();
    let mut say = async |frames: &[Vec<u8>]| {
        within(control.write_all(&frames.concat())).await.expect("still let in");
    };
    // Changes before any list, a list of another version, and lists for groups and messages that are not distributed.
    say(&[
        news(&joined([1, 2])),
        news(&left([1])),
        news(&News::Members { group: GROUP, message: MESSAGE, version: 2, version_min: 2, ids: vec![3] }),
        news(&News::Members { group: "other", message: MESSAGE, version: 1, version_min: 1, ids: vec![4] }),
        news(&News::Spread { group: GROUP, message: "other", version: 1, version_min: 1 }),
        news(&News::Gone { group: GROUP, message: MESSAGE }),
        news(&News::Rumour(7)),
        announcement(b"\xc1garbage"),
        announcement(&[0; 100_000]),
    ])
    .await;
    say(&[news(&members([5, 5, 6])), news(&joined([6, 7, 7])), news(&left([8, 7, 7]))]).await;
    told.until(&mut watch, 3, 1).await;
    // A new list keeps the members that are in both.
    say(&[news(&members([6, 9]))]).await;
    told.until(&mut watch, 4, 2).await;
    // A flood: announcements within the size limit, and one beyond it.
    say(&[news(&joined(100_000..200_000))]).await;
    let floods: Vec<_> = (0..100).map(|n| news(&joined(n * 1_000..(n + 1) * 1_000))).collect();
    say(&floods).await;
    say(&[news(&left([6]))]).await;
    // 998 join the two. Then one leaves, which is the first of the following events.
    told.until(&mut watch, 1_002, 3).await;
    assert_eq!(group.len(), 999);
    // The peer does not serve these members.
    assert_eq!(group.tell_all(Job::Do(1)), 999);
    // Repeated requests for the list are all answered, as long as the peer reads the answers.
    let again = [
        news(&News::Gone { group: GROUP, message: MESSAGE }),
        news(&News::Spread { group: GROUP, message: MESSAGE, version: 1, version_min: 1 }),
    ];
    say(&again).await;
    told.until(&mut watch, 1_002, 1_002).await;
    assert!(group.is_empty() && a.transport.is_connected("evil"));
    let stalled: Vec<_> = (0..20_000).flat_map(|_| again.clone()).collect();
    say(&stalled).await;
    say(&[news(&members([1]))]).await;
    has(&group, 1).await;
    evil.conn.close(0u32.into(), b"");
    has(&group, 0).await;
    a.end().await;
}

#[tokio::test]
async fn peer_flooding_member_requests_without_reading_is_disconnected() {
    let ca = Ca::new();
    let mut narrow = config(&ca, "a", 1);
    narrow.limits.outbox_bytes = 1 << 10;
    let a = Place::new(narrow).await;
    a.distribute(GROUP);
    let mut dial = Dial::new(&ca);
    dial.quic.stream_receive_window(1_024u32.into());
    let evil = dial.dial(&ca, &a.transport).await.expect("the certificate is valid");
    let (evil, mut control, _recv) = evil.welcome(&hello(1, 3, CLUSTER, "evil")).await;
    let again = [
        news(&News::Gone { group: GROUP, message: MESSAGE }),
        news(&News::Spread { group: GROUP, message: MESSAGE, version: 1, version_min: 1 }),
    ];
    // Write until the node disconnects the peer.
    while within(control.write_all(&again.concat())).await.is_ok() {}
    assert_eq!(evil.thrown_out().await, "the peer is not reading its group announcements");
    a.end().await;
}

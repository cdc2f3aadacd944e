//! What is written and read is compared with what a library of netlink makes of it.
use futures::FutureExt;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{
    AfSpecInet, AfSpecUnspec, InetDevConf, InfoData, InfoKind, InfoVeth, InfoVxlan, LinkAttribute, LinkFlags, LinkInfo,
};
use rtnetlink::packet_route::route::RouteMessage;
use rtnetlink::packet_route::tc::TcAttribute;
use rtnetlink::{LinkUnspec, RouteMessageBuilder, RouteNextHopBuilder};

use super::*;
use crate::pods::rate;

/// What the library reads.
fn read(kind: u16, body: impl FnOnce(&mut Writer)) -> RouteNetlinkMessage {
    let mut writer = Writer::default();
    writer.packet(kind, 0, 1, body);
    let message = NetlinkMessage::<RouteNetlinkMessage>::deserialize(&writer.0).expect("a message");
    match message.payload {
        NetlinkPayload::InnerMessage(message) => message,
        other => panic!("{other:?}"),
    }
}

/// What is made here of what the library writes.
fn heard<T>(message: RouteNetlinkMessage, read: impl Fn(&Message<'_>) -> Option<T>) -> T {
    let mut message = NetlinkMessage::from(message);
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    let message = crate::nft::messages(&bytes).next().expect("a message");
    read(&message).expect("read")
}

fn infos(attributes: &[LinkAttribute]) -> &[LinkInfo] {
    let infos = attributes.iter().find_map(|attribute| match attribute {
        LinkAttribute::LinkInfo(infos) => Some(infos),
        _ => None,
    });
    infos.expect("what kind it is")
}

#[test]
fn links_are_asked_for_as_the_kernel_understands_it() {
    let RouteNetlinkMessage::NewLink(made) = read(LINK | NEW, |w| pair(w, "px7-1", 9, 1450)) else { panic!("no link") };
    assert!(made.attributes.contains(&LinkAttribute::IfName("px7-1".into())));
    let [LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(other)))] =
        infos(&made.attributes)
    else {
        panic!("no pair: {made:?}")
    };
    let wanted = [LinkAttribute::IfName("eth0".into()), LinkAttribute::Mtu(1450), LinkAttribute::NetNsFd(9)];
    assert_eq!(other.attributes, wanted);

    let from = Ipv4Addr::new(192, 0, 2, 7);
    let made = read(LINK | NEW, |w| tunnel(w, "px-vxlan", 7, 0x0a_f401, from, 1450));
    let RouteNetlinkMessage::NewLink(made) = made else { panic!("no link") };
    assert!(made.attributes.contains(&LinkAttribute::Address(names::tunnel_mac(7).to_vec())));
    let [LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(InfoData::Vxlan(data))] = infos(&made.attributes) else {
        panic!("no tunnel: {made:?}")
    };
    for part in [InfoVxlan::Id(0x0a_f401), InfoVxlan::Port(4789), InfoVxlan::Local(from), InfoVxlan::Learning(false)] {
        assert!(data.contains(&part), "{part:?} in {data:?}");
    }

    let set = read(LINK | SET, |w| checked(w, 5, "uid", Sources::Known, true));
    let RouteNetlinkMessage::SetLink(set) = set else { panic!("no link") };
    assert_eq!((set.header.index, set.header.flags, set.header.change_mask), (5, LinkFlags::Up, LinkFlags::Up));
    assert!(set.attributes.contains(&LinkAttribute::IfAlias("uid".into())));
}

/// The library writes them in another form than it reads.
#[test]
fn settings_of_a_link_are_written_as_the_library_writes_them() {
    const CONF: u16 = 1;
    let settings = |message: &Message<'_>| {
        let (_, attributes) = message.body.split_at_checked(16)?;
        Some(Attributes(attributes).nested(FAMILIES).nested(IPV4.into()).nested(CONF).0.to_vec())
    };
    for loopback in [false, true] {
        let mut conf = InetDevConf::default();
        (conf.forwarding, conf.rp_filter, conf.route_localnet) = (1, 2, loopback.into());
        let conf = AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(conf)]);
        let link = LinkUnspec::new_with_index(5).append_extra_attribute(LinkAttribute::AfSpecUnspec(vec![conf]));
        let wanted = heard(RouteNetlinkMessage::SetLink(link.build()), settings);
        assert!(!wanted.is_empty());

        let mut writer = Writer::default();
        writer.packet(LINK | SET, 0, 1, |w| checked(w, 5, "uid", Sources::Known, loopback));
        let written = crate::nft::messages(&writer.0).next().expect("a message");
        assert_eq!(settings(&written), Some(wanted));
    }
}

#[test]
fn a_link_is_read() {
    let mut said = LinkUnspec::new_with_index(5).up().name("eth0").alias("uid").mtu(1450).link(8).build();
    said.attributes.push(LinkAttribute::TxQueueLen(7));
    let wanted = Link {
        index: 5,
        name: "eth0".into(),
        peer: Some(8),
        alias: Some("uid".into()),
        mtu: 1450,
        is_up: true,
        source: None,
    };
    assert_eq!(heard(RouteNetlinkMessage::NewLink(said), link), wanted);
}

#[test]
fn routes_are_written_and_read() {
    let near: Route = Route::host("10.244.0.2".parse().unwrap(), 5);
    let any: IpNet = "0.0.0.0/0".parse().unwrap();
    let pods: IpNet = "fd00::700/120".parse().unwrap();
    let source = Some("192.0.2.7".parse().unwrap());
    for wanted in [
        near,
        Route { metric: 10_007, source, mtu: Some(1230), ..near },
        Route { via: Some("169.254.1.1".parse().unwrap()), ..Route::new(any, Some(2)) },
        Route { via: Some("fe80::1".parse().unwrap()), ..Route::new(pods, Some(2)) },
        Route { local: true, ..near },
        Route::new(pods, None),
    ] {
        let RouteNetlinkMessage::NewRoute(written) = read(ROUTE | NEW, |w| way(w, &wanted)) else { panic!("no route") };
        assert_eq!(heard(RouteNetlinkMessage::NewRoute(written), route), wanted);
    }

    let to = Ipv4Addr::new(192, 0, 2, 0);
    let by_others: RouteMessage =
        RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(to, 24).output_interface(3).build();
    let wanted = Route { ours: false, ..Route::new("192.0.2.0/24".parse().unwrap(), Some(3)) };
    assert_eq!(heard(RouteNetlinkMessage::NewRoute(by_others), route), wanted);

    // By two gateways: it leads somewhere, unlike a route that refuses.
    let hops = [(3, "192.0.2.1"), (4, "192.0.2.2")].map(|(link, via)| {
        let hop = RouteNextHopBuilder::new_ipv4().interface(link).via(via.parse().unwrap());
        hop.unwrap().build()
    });
    let by_two = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(to, 24).multipath(hops.to_vec()).build();
    let wanted = Route { via: Some("192.0.2.1".parse().unwrap()), ..wanted };
    assert_eq!(heard(RouteNetlinkMessage::NewRoute(by_two), route), wanted);
}

#[test]
fn a_limit_is_asked_for_as_the_kernel_understands_it() {
    let queue = read(QUEUE | NEW, rate::token_bucket(5, 8_000_000));
    let RouteNetlinkMessage::NewQueueDiscipline(queue) = queue else { panic!("no queue") };
    assert_eq!((queue.header.index, queue.header.handle.major, queue.header.handle.minor), (5, 1, 0));
    assert!(queue.attributes.contains(&TcAttribute::Kind("tbf".into())));
}

#[test]
fn what_a_list_passed_over_while_it_changed_is_taken_from_the_one_before() {
    const DONE: u16 = 3;
    const CHANGED: u16 = 0x10;
    let says = |seq: u32, flags: u16, links: &[u32]| {
        let mut writer = Writer::default();
        for index in links {
            writer.packet(LINK | NEW, 0, seq, |w| link_header(w, *index, true));
        }
        writer.packet(DONE, flags, seq, |w| numbers(w, &[0]));
        writer.0
    };
    let listed = |says: &[Vec<u8>]| -> Vec<u32> {
        let (socket, _kernel) = Socket::to_made_up(says);
        let net = Netlink(Mutex::new(socket));
        let links = net.links().now_or_never().expect("the kernel's answer is there").expect("a list");
        links.into_iter().map(|link| link.index).collect()
    };
    assert_eq!(listed(&[says(1, 0, &[1, 2])]), [1, 2]);
    assert_eq!(listed(&[says(1, CHANGED, &[1, 2, 3]), says(2, 0, &[1, 3])]), [1, 3]);
    assert_eq!(listed(&[says(1, CHANGED, &[1, 2, 3]), says(2, CHANGED, &[1, 3, 4])]), [1, 3, 4, 2]);
}

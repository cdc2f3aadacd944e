//! Tests against a fake kernel whose replies are queued before the request is sent.
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};

use super::*;

/// An arbitrary message type that can be dumped.
const THING: u16 = 0x10;

impl Socket {
    /// A socket to a fake kernel that has already sent these datagrams, and the kernel's end.
    pub(crate) fn to_made_up(says: &[Vec<u8>]) -> (Self, OwnedFd) {
        let (datagrams, any) = (SockType::Datagram, None::<SockProtocol>);
        let (fd, kernel) = socketpair(AddressFamily::Unix, datagrams, any, SockFlag::SOCK_CLOEXEC).expect("a pair");
        say(&kernel, says);
        (Self { fd, seq: 0 }, kernel)
    }
}

fn say(kernel: &OwnedFd, datagrams: &[Vec<u8>]) {
    for datagram in datagrams {
        assert_eq!(send(kernel.as_raw_fd(), datagram, MsgFlags::empty()), Ok(datagram.len()));
    }
}

/// A message whose body is one number: an object, or an error code.
fn message(kind: u16, flags: u16, seq: u32, about: i32) -> Vec<u8> {
    let mut writer = Writer::default();
    writer.packet(kind, flags, seq, |w| w.0.extend_from_slice(&about.to_ne_bytes()));
    writer.0
}

fn refusal(seq: u32, errno: Errno) -> Vec<u8> {
    message(ERROR, 0, seq, -(errno as i32))
}

fn list(socket: &mut Socket) -> Result<(Vec<u32>, bool), Errno> {
    let read = |thing: &Message<'_>, into: &mut Vec<u32>| into.push(u32_at(thing.body, 0));
    socket.ask("to list things", THING, ROOT_AND_MATCH, |_| {}, read).map_err(|error| match error {
        NftError::Refused { errno, .. } => errno,
        other => panic!("{other}"),
    })
}

#[test]
fn lost_replies_do_not_block_and_late_replies_are_discarded() {
    let (mut socket, kernel) = Socket::to_made_up(&[]);
    assert_eq!(list(&mut socket), Err(Errno::ENOBUFS));
    assert_eq!(socket.change(THING, 0, |_| {}), Err(Errno::ENOBUFS));
    say(&kernel, &[[message(THING, 0, 1, 5), message(DONE, 0, 1, 0)].concat(), refusal(2, Errno::EPERM)]);
    say(&kernel, &[message(THING, 0, 3, 7), message(DONE, 0, 3, 0)]);
    assert_eq!(list(&mut socket), Ok((vec![7], true)));
    say(&kernel, &[refusal(3, Errno::EPERM), refusal(4, Errno::EEXIST)]);
    assert_eq!(socket.change(THING, 0, |_| {}), Err(Errno::EEXIST));
}

#[test]
fn interrupted_or_truncated_dump_is_not_treated_as_complete() {
    for (first, last) in [(INTERRUPTED, 0), (0, INTERRUPTED)] {
        let says = [message(THING, first, 1, 7), message(DONE, last, 1, 0)];
        assert_eq!(list(&mut Socket::to_made_up(&says).0), Ok((vec![7], false)));
    }
    let failed = [message(THING, 0, 1, 7), message(DONE, 0, 1, -(Errno::ENOMEM as i32))];
    assert_eq!(list(&mut Socket::to_made_up(&failed).0), Err(Errno::ENOMEM));
    let mut long = message(THING, 0, 1, 7);
    long.resize(DATAGRAM_MAX + 1, 0);
    assert_eq!(list(&mut Socket::to_made_up(&[long]).0), Err(Errno::EMSGSIZE));
}

#[test]
fn dump_is_retried_after_the_abandoned_one_finishes() {
    let given_up = [message(THING, 0, 0, 1), message(DONE, 0, 0, 0)];
    let says = [
        given_up[0].clone(),
        refusal(1, Errno::EBUSY),
        given_up.concat(),
        [message(THING, 0, 1, 7), message(DONE, 0, 1, 0)].concat(),
    ];
    let (mut socket, kernel) = Socket::to_made_up(&says);
    assert_eq!(list(&mut socket), Ok((vec![7], true)));
    let asked = || recv(kernel.as_raw_fd(), &mut [0; 64], MsgFlags::MSG_DONTWAIT);
    assert!(asked().is_ok() && asked().is_ok());
    assert_eq!(asked(), Err(Errno::EAGAIN));
}

#[test]
fn batch_fails_only_on_its_own_replies() {
    let mut batch = Batch::new();
    batch.add_table(&Table::new(Family::Ipv4, "t"));
    let bytes = batch.clone().finish();
    let table = messages(&bytes).nth(1).expect("the table").seq;
    let late = refusal(7, Errno::EPERM);
    assert!(Socket::to_made_up(std::slice::from_ref(&late)).0.commit(batch.clone()).is_ok());
    let (mut socket, _kernel) = Socket::to_made_up(&[late, refusal(table, Errno::ENOENT)]);
    let refused = socket.commit(batch).unwrap_err();
    assert!(refused.is_missing() && refused.to_string().contains("to create the table t"), "{refused}");
}

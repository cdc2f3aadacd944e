//! Missing directories, full disks, stamps that lie, and senders that break the protocol.

use serde_bytes::ByteBuf;

use super::super::blocks::{Block, hash};
use super::super::error::Side;
use super::super::listing::Entry;
use super::super::root::Root;
use super::super::scan::scan;
use super::super::trust::{Judge, Trust};
use super::super::wire::{Reply, Wire};
use super::*;

#[test]
fn a_missing_source_does_not_empty_the_copy() {
    let trees = Trees::new();
    trees.write("file", b"data");
    trees.connect(|connection| {
        trees.exact_pass(connection);
        fs::remove_dir_all(&trees.source).unwrap();
        assert!(matches!(pass(connection), Err(TreeError::Sender(_))));
    });

    let (received, sent) = trees.connect_with(0, u64::MAX, pass);
    let message = sent.unwrap_err().to_string();
    assert!(message.contains("on the source: No such file"), "{message}");
    assert_eq!(received.unwrap_err().to_string(), message);
    assert_eq!(fs::read(trees.copy.join("file")).unwrap(), b"data");
}

#[test]
fn the_reserve_stays_free() {
    let trees = Trees::new();
    trees.write("file", b"data");

    let (result, _) = trees.connect_with(u64::MAX, u64::MAX, pass);
    assert!(matches!(result, Err(TreeError::NoSpace { .. })));
    assert_eq!(paths(&trees.copy).len(), 1);
    trees.connect(|connection| trees.exact_pass(connection));

    // The estimate is zero here, so only the check before each write can fail.
    trees.write("file", b"more");
    let (result, _) = trees.connect_with(u64::MAX, u64::MAX, pass);
    assert!(matches!(result, Err(TreeError::NoSpace { .. })));
    assert_eq!(fs::read(trees.copy.join("file")).unwrap(), b"data");
}

#[test]
fn stamps_on_tmpfs_are_not_trusted() {
    let trees = Trees::in_memory();
    let file = trees.write("file", b"data");
    let root = Root::open(&trees.source, Side::Source).unwrap();
    let listing = scan(&root, &mut || Ok(())).unwrap().listing;
    assert_eq!(Judge::new(&root, &listing).prepare(1, &open(&file), &listing[1].stamp), Trust::Unreliable);
}

/// What a write through a shared mapping looks like: new content under the same stamp.
#[test]
fn content_is_hashed_again_unless_its_stamp_is_settled() {
    for trust in [Trust::Unreliable, Trust::Recent, Trust::Changed] {
        let trees = Trees::in_memory();
        let mut script = Script::default();
        for is_first in [true, false] {
            script.list(vec![directory(0, "."), file(1, "file")]);
            if is_first {
                script.block(b"one", true, trust);
            } else {
                script.block(b"two", false, Trust::Settled).block(b"two", true, Trust::Settled);
            }
            if is_first && trust == Trust::Unreliable {
                script.block(b"two", false, trust);
            }
            script.reply(Reply::Still(true));
        }
        // The third pass must not ask for anything.
        script.list(vec![directory(0, "."), file(1, "file")]).reply(Reply::Still(true));

        let mut receiver = Receiver::new(&trees.copy, 0, script.0.as_slice(), io::sink()).unwrap();
        for is_exact in [trust == Trust::Recent, true, true] {
            assert_eq!(receiver.pass(&mut |_, _| true).unwrap().is_exact, is_exact);
        }
        assert_eq!(fs::read(trees.copy.join("file")).unwrap(), b"two");
    }
}

#[test]
fn invalid_listings_change_nothing() {
    let link = Entry { mode: 0o120777, target: ByteBuf::from(".."), ..file(1, "link") };
    let mut invalid: Vec<_> =
        ["", ".", "..", "../out", "a/b", "a\0", &"n".repeat(2000)].map(|name| vec![file(1, name)]).into();
    invalid.extend([
        vec![link, Entry { parent: 1, ..file(2, "out") }],
        vec![Entry { parent: 1, ..directory(1, "loop") }],
        vec![file(0, "link-to-root")],
        vec![file(2, "link-to-later"), file(2, "later")],
        vec![Entry { mode: 0o644, ..file(1, "no-type") }],
        vec![Entry { uid: u32::MAX, ..file(1, "no-owner") }],
    ]);

    let trees = Trees::in_memory();
    fs::write(trees.copy.join("kept"), "data").unwrap();
    let before = snapshot(trees.parent.path());
    let with_root = invalid.into_iter().map(|entries| [vec![directory(0, ".")], entries].concat());
    for entries in with_root.chain([vec![], vec![file(0, ".")], vec![directory(0, "..")]]) {
        let error = Script::default().list(entries).fail(&trees);
        assert!(matches!(error, TreeError::Protocol(_)), "{error}");
    }
    for garbage in [&[0xff; 8][..], &[1, 0, 0, 0, 0xc1]] {
        assert!(matches!(Script(garbage.to_vec()).fail(&trees), TreeError::Protocol(_)));
    }
    assert_eq!(snapshot(trees.parent.path()), before);
}

#[test]
fn symlinks_in_the_copy_are_not_followed() {
    let trees = Trees::in_memory();
    let outside = trees.write("outside", b"old");
    let before = snapshot(&trees.source);
    let link = |target: &str| Entry { mode: 0o120777, target: ByteBuf::from(target), ..file(1, "same") };

    // The same name twice: first as a symlink, and then as what would be written through it.
    let into_file = vec![directory(0, "."), link("../source/outside"), file(2, "same")];
    let into_directory =
        vec![directory(0, "."), link("../source"), directory(2, "same"), Entry { parent: 2, ..file(3, "outside") }];
    for entries in [into_file, into_directory] {
        let error = Script::default().list(entries).block(b"new", true, Trust::Settled).fail(&trees);
        assert!(error.to_string().contains("\"same\" on the destination"), "{error}");
    }
    assert_eq!(snapshot(&trees.source), before);

    fs::remove_file(outside).unwrap();
    trees.write("same/inner", b"new");
    trees.connect(|connection| trees.exact_pass(connection));
}

#[test]
fn a_copy_that_differs_is_an_error_that_names_the_file() {
    let trees = Trees::in_memory();
    let mut script = Script::default();
    script.list(vec![directory(0, "."), file(1, "file")]).block(b"xyz", true, Trust::Settled);
    let data = script.0.windows(3).rposition(|bytes| bytes == b"xyz").unwrap();
    script.0[data] = b'!';
    assert!(script.fail(&trees).to_string().contains("\"file\" differs from the source in its content"));

    // No file system keeps the mode of a symlink.
    let link = Entry { mode: 0o120700, target: ByteBuf::from("target"), ..file(1, "link") };
    let error = Script::default().list(vec![directory(0, "."), link]).reply(Reply::Still(true)).fail(&trees);
    assert!(error.to_string().contains("\"link\" differs from the source in its mode"), "{error}");

    let beyond = Reply::Block(Block { number: 1, pages: 1, hash: hash(b"one") });
    let error = Script::default().list(vec![directory(0, "."), file(1, "file")]).reply(beyond).fail(&trees);
    assert!(matches!(error, TreeError::Protocol(_)), "{error}");
}

/// The replies of a sender that does not read its requests.
#[derive(Default)]
struct Script(Vec<u8>);

impl Script {
    fn reply(&mut self, reply: Reply) -> &mut Self {
        let mut wire = Wire::new(io::empty(), &mut self.0);
        wire.write(&reply).and_then(|()| wire.flush()).unwrap();
        self
    }

    fn list(&mut self, entries: Vec<Entry>) -> &mut Self {
        entries.into_iter().fold(self, |script, entry| script.reply(Reply::Entry(entry))).reply(Reply::Listed)
    }

    /// Answers for a file of one block.
    fn block(&mut self, content: &[u8], with_data: bool, trust: Trust) -> &mut Self {
        self.reply(Reply::Block(Block { number: 0, pages: 1, hash: hash(content) }));
        if with_data {
            self.0.extend(content);
        }
        self.reply(Reply::Done(trust))
    }

    fn fail(&self, trees: &Trees) -> TreeError {
        Receiver::new(&trees.copy, 0, self.0.as_slice(), io::sink()).unwrap().pass(&mut |_, _| true).unwrap_err()
    }
}

/// A file of three bytes.
fn file(first_link: usize, name: &str) -> Entry {
    let uid = rustix::process::geteuid().as_raw();
    let gid = rustix::process::getegid().as_raw();
    let mut entry = Entry { name: ByteBuf::from(name), first_link, mode: 0o100644, uid, gid, ..Entry::default() };
    entry.stamp.size = 3;
    entry
}

fn directory(first_link: usize, name: &str) -> Entry {
    Entry { mode: 0o040755, ..file(first_link, name) }
}

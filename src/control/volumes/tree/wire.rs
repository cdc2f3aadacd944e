//! The messages between the two sides: MessagePack, each after its length.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::ops::Range;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::blocks::Block;
use super::error::TreeError;
use super::listing::Entry;
use super::trust::Trust;

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Begins a pass. The reply is an `Entry` for each name, and `Listed`.
    List,
    /// The reply for each span is its `Block`s, and `Done`.
    Hash(Vec<Span>),
    /// Like `Hash`, but each `Block` is followed by the raw bytes of its data.
    Read(Vec<Span>),
    /// Ends a pass. The reply is `Still`.
    Check,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Entry(Entry),
    Listed,
    Block(Block),
    Done(Trust),
    /// Whether a second scan found the source as it was listed.
    Still(bool),
    /// Takes the place of any reply, and is the last one.
    Failed(String),
}

/// Consecutive blocks of the file with this index in the listing.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Span {
    pub index: usize,
    pub blocks: Range<u64>,
}

pub(super) struct Wire<R, W> {
    input: BufReader<R>,
    output: W,
    /// Not a `BufWriter`, which would need a bound on the type, and writes when it is dropped.
    unsent: Vec<u8>,
    frame: Vec<u8>,
}

impl<R: Read, W: Write> Wire<R, W> {
    pub fn new(input: R, output: W) -> Self {
        Self { input: BufReader::with_capacity(BUFFER_BYTES, input), output, unsent: Vec::new(), frame: Vec::new() }
    }

    /// Sends a request at once.
    pub fn request(&mut self, request: &Request) -> Result<(), TreeError> {
        self.write(request)?;
        self.flush()
    }

    /// Reads a reply, and returns the sender's failure as an error.
    pub fn reply(&mut self) -> Result<Reply, TreeError> {
        match self.read()? {
            Reply::Failed(message) => {
                let printable = message.chars().filter(|character| !character.is_control());
                Err(TreeError::Sender(printable.take(MESSAGE_CHARS_MAX).collect()))
            }
            reply => Ok(reply),
        }
    }

    /// Waits for input, and returns whether it has ended instead.
    pub fn has_ended(&mut self) -> Result<bool, TreeError> {
        loop {
            match self.input.fill_buf() {
                Err(cause) if cause.kind() == io::ErrorKind::Interrupted => {}
                result => return result.map(<[u8]>::is_empty).map_err(TreeError::Stream),
            }
        }
    }

    pub fn read<T: DeserializeOwned>(&mut self) -> Result<T, TreeError> {
        let mut length = [0; 4];
        self.read_bytes(&mut length)?;
        let length = u32::from_le_bytes(length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(TreeError::Protocol("it is too long"));
        }

        self.frame.resize(length, 0);
        read_exact(&mut self.input, &mut self.frame)?;
        rmp_serde::from_slice(&self.frame).map_err(|_| TreeError::Protocol("it cannot be decoded"))
    }

    pub fn read_bytes(&mut self, bytes: &mut [u8]) -> Result<(), TreeError> {
        read_exact(&mut self.input, bytes)
    }

    pub fn write(&mut self, message: &impl Serialize) -> Result<(), TreeError> {
        self.frame.clear();
        rmp_serde::encode::write(&mut self.frame, message).map_err(|_| TreeError::Protocol("it cannot be encoded"))?;
        self.unsent.extend_from_slice(&(self.frame.len() as u32).to_le_bytes());
        self.unsent.extend_from_slice(&self.frame);
        self.flush_if_full()
    }

    pub fn write_bytes(&mut self, bytes: &[u8]) -> Result<(), TreeError> {
        self.unsent.extend_from_slice(bytes);
        self.flush_if_full()
    }

    pub fn flush(&mut self) -> Result<(), TreeError> {
        let written = self.output.write_all(&self.unsent).and_then(|()| self.output.flush());
        self.unsent.clear();
        written.map_err(TreeError::Stream)
    }

    fn flush_if_full(&mut self) -> Result<(), TreeError> {
        if self.unsent.len() < BUFFER_BYTES { Ok(()) } else { self.flush() }
    }
}

fn read_exact(input: &mut impl Read, bytes: &mut [u8]) -> Result<(), TreeError> {
    input.read_exact(bytes).map_err(|cause| match cause.kind() {
        kind @ io::ErrorKind::UnexpectedEof => TreeError::Stream(io::Error::new(kind, "it ended during a pass")),
        _ => TreeError::Stream(cause),
    })
}

pub(super) const UNEXPECTED: TreeError = TreeError::Protocol("it is out of order");
/// Keeps a request within a frame.
pub(super) const SPANS_MAX: usize = 16 << 10;
const FRAME_BYTES_MAX: usize = 2 << 20;
const BUFFER_BYTES: usize = 128 << 10;
const MESSAGE_CHARS_MAX: usize = 4096;

//! Messages with file descriptors on a Unix socket: a length of four bytes, which carries them, and then the message.
//!
//! A canceled call leaves the channel unusable.
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

/// The limit of descriptors in one message.
const FILES_MAX: usize = 32;
const ANCILLARY_BYTES: usize = rustix::cmsg_space!(ScmRights(FILES_MAX));

pub struct Channel(pub UnixStream);

impl Channel {
    /// Whether the other end belongs to this user.
    pub fn is_of(&self, user: u32) -> bool {
        self.0.peer_cred().is_ok_and(|peer| peer.uid() == user)
    }

    /// Resolves when the other end closes the channel, or sends something that was not asked for. May be canceled.
    pub async fn ended(&mut self) -> io::Error {
        match self.0.read(&mut [0]).await {
            Ok(0) => io::ErrorKind::UnexpectedEof.into(),
            Ok(_) => io::Error::other("an unexpected message"),
            Err(error) => error,
        }
    }

    pub async fn send(&mut self, message: &impl Serialize, files: &[BorrowedFd<'_>]) -> io::Result<()> {
        let body = rmp_serde::to_vec_named(message).map_err(io::Error::other)?;
        let length = u32::try_from(body.len()).map_err(io::Error::other)?.to_be_bytes();

        let send_length = || {
            let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
            let mut ancillary = SendAncillaryBuffer::new(&mut space);
            if !files.is_empty() && !ancillary.push(SendAncillaryMessage::ScmRights(files)) {
                return Err(io::Error::other("too many sockets"));
            }
            Ok(sendmsg(&self.0, &[IoSlice::new(&length)], &mut ancillary, SendFlags::NOSIGNAL)?)
        };
        let sent = self.0.async_io(Interest::WRITABLE, send_length).await?;

        self.0.write_all(&length[sent..]).await?;
        self.0.write_all(&body).await
    }

    pub async fn receive<T: DeserializeOwned>(&mut self, bytes_max: usize) -> io::Result<(T, Vec<OwnedFd>)> {
        let mut length = [0; 4];
        let receive_length = || {
            let mut space = [MaybeUninit::uninit(); ANCILLARY_BYTES];
            let mut ancillary = RecvAncillaryBuffer::new(&mut space);
            let parts = &mut [IoSliceMut::new(&mut length)];
            let received = recvmsg(&self.0, parts, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;

            let mut files = Vec::new();
            for message in ancillary.drain() {
                if let RecvAncillaryMessage::ScmRights(rights) = message {
                    files.extend(rights);
                }
            }
            if received.flags.contains(ReturnFlags::CTRUNC) {
                return Err(io::Error::other("too many open files to receive the sockets"));
            }
            Ok((received.bytes, files))
        };
        let (received, files) = self.0.async_io(Interest::READABLE, receive_length).await?;
        self.0.read_exact(&mut length[received..]).await?;

        let length = u32::from_be_bytes(length) as usize;
        if length > bytes_max {
            return Err(io::Error::other(format!("a message of {length} bytes exceeds the limit of {bytes_max}")));
        }
        let mut body = vec![0; length];
        self.0.read_exact(&mut body).await?;
        Ok((rmp_serde::from_slice(&body).map_err(io::Error::other)?, files))
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[tokio::test]
    async fn descriptors_arrive_with_their_own_message_and_long_messages_are_refused() {
        let (one, other) = UnixStream::pair().unwrap();
        let mut one = Channel(one);
        let mut other = Channel(other);
        let file = tempfile::tempfile().unwrap();
        one.send(&"without", &[]).await.unwrap();
        one.send(&"with", &[file.as_fd(), file.as_fd()]).await.unwrap();
        one.send(&"x".repeat(100), &[]).await.unwrap();

        for expected in [("without", 0), ("with", 2)] {
            let (text, files) = other.receive::<String>(50).await.unwrap();
            assert_eq!((text.as_str(), files.len()), expected);
        }
        assert!(other.receive::<String>(50).await.unwrap_err().to_string().contains("exceeds the limit"));
    }
}

//! `phalanx cp`: copies files to and from a container by running `tar` in it.
//!
//! The container is untrusted: only regular files and directories are extracted, and only below the destination. Links,
//! devices and paths with `..` are skipped with a warning.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Component, Path, PathBuf};

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::warn;
use phalanx_cli_base::{CliError, Global};
use tokio::io::{AsyncWrite, DuplexStream, duplex, sink};
use tokio_util::io::{InspectWriter, SyncIoBridge};

use crate::exec::pod_name;
use crate::pod;
use crate::session::{self, READ_BYTES, Wanted};

/// Maximum number of bytes of the container's standard error to show.
const COMPLAINT_BYTES_MAX: usize = 2_000;
/// The permission bits to keep. This drops setuid and setgid.
const MODE_MASK: u32 = 0o777;

/// Arguments of `phalanx cp`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx cp notes.txt web-1:/srv/        Copy a file into the container
  phalanx cp web-1:/var/log/app logs      Copy a directory out of the container
The container image must include tar.")]
pub struct CpArgs {
    /// Source file or directory: a local PATH, POD:PATH or NAMESPACE/POD:PATH
    #[arg(value_name = "FROM")]
    pub from: String,

    /// Destination: a local PATH or POD:PATH
    #[arg(value_name = "TO")]
    pub to: String,

    /// Container name [default: the pod's default-container annotation, else its first container]
    #[arg(short, long, value_name = "NAME", default_value = "")]
    pub container: String,

    /// Do not preserve ownership and permissions when copying into a container
    #[arg(long)]
    pub no_preserve: bool,

    /// How often to resume a download after a lost connection (needs sh and tail in the container); negative means no
    /// limit
    #[arg(long, value_name = "N", default_value_t = 0, allow_negative_numbers = true)]
    pub retries: i64,
}

/// A path in a container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Remote<'a> {
    /// `None` means the namespace of the command.
    namespace: Option<&'a str>,
    pod: &'a str,
    path: &'a str,
}

/// Parses `POD:PATH` or `NAMESPACE/POD:PATH`. Text that starts like a path, or with the name of a local directory, is
/// local.
fn remote(text: &str) -> Option<Remote<'_>> {
    let (pod, path) = text.split_once(':')?;
    let pod = pod_name(pod);
    let (namespace, pod) = pod.split_once('/').map_or((None, pod), |(namespace, pod)| (Some(namespace), pod));
    let is_here = |part: &str| part.is_empty() || part.starts_with('.') || part.contains('/');
    let is_local = is_here(pod) || namespace.is_some_and(|name| is_here(name) || Path::new(name).is_dir());
    (!is_local).then_some(Remote { namespace, pod, path })
}

struct Place<'a> {
    client: &'a ApiClient,
    namespace: &'a str,
    pod: &'a str,
    container: &'a str,
}

impl Place<'_> {
    async fn run(
        &self,
        command: &[&str],
        stdin: Option<DuplexStream>,
        stdout: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), CliError> {
        let command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
        let wanted = Wanted { stdin: stdin.is_some(), tty: false };
        let path = session::path(self.namespace, self.pod, self.container, Some(&command), &wanted);
        let mut complaint = Vec::new();
        let code = session::run(self.client, &path, stdin, stdout, &mut complaint, false).await?;
        if code == 0 {
            return Ok(());
        }
        complaint.truncate(COMPLAINT_BYTES_MAX);
        let complaint = String::from_utf8_lossy(&complaint);
        Err(CliError::new(format!("{} exited with code {code}: {}", command[0], complaint.trim())))
    }
}

/// Returns whether the connection failed, as opposed to the remote command.
fn is_broken(error: &CliError) -> bool {
    // The error may come from this client or, as text, from the server or the node.
    let message = error.to_string();
    message.contains("the connection to ") || message.contains(" broke off")
}

/// Runs the command.
pub async fn run(args: CpArgs, global: &Global) -> Result<(), CliError> {
    let mut client = ApiClient::connect(global).await?;
    let (from, to) = (remote(&args.from), remote(&args.to));
    let (Some(there), true) = (from.or(to), from.is_none() || to.is_none()) else {
        return Err(CliError::new("exactly one of source and destination must be POD:PATH"));
    };
    if let Some(namespace) = there.namespace {
        client.namespace = namespace.to_owned();
    }

    // If the pod is missing or cannot be read, the exec request reports the error.
    let pod = pod::choose(&client, there.pod, pod::Search::default()).await.ok().map(|chosen| chosen.pod);
    let container = match &pod {
        Some(pod) if args.container.is_empty() => pod::container(pod, "", false)?,
        _ => args.container.as_str(),
    };
    let pod = pod.as_ref().map_or(there.pod, phalanx_api::meta::name);
    let place = Place { client: &client, namespace: &client.namespace, pod, container };
    match from {
        None => upload(&place, Path::new(&args.from), there.path, args.no_preserve).await,
        Some(_) => download(&place, there.path, Path::new(&args.to), args.retries).await,
    }
}

async fn upload(place: &Place<'_>, from: &Path, to: &str, is_plain: bool) -> Result<(), CliError> {
    let from = from.canonicalize().map_err(|e| CliError::new(format!("{}: {e}", from.display())))?;
    let name = from.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    let to = if to.is_empty() { "." } else { to };
    let is_directory = match place.run(&["test", "-d", to], None, &mut sink()).await {
        Ok(()) => true,
        // `test` ran and failed.
        Err(CliError::Message(_)) => false,
        Err(other) => return Err(other),
    };
    let (directory, name) = match (is_directory, to.trim_end_matches('/').rsplit_once('/')) {
        (true, _) => (to, name),
        (false, Some(("", name))) => ("/", name.to_owned()),
        (false, Some((directory, name))) => (directory, name.to_owned()),
        (false, None) => (".", to.to_owned()),
    };
    let (archive, into) = duplex(READ_BYTES);
    let into = BufWriter::with_capacity(READ_BYTES, SyncIoBridge::new(into));
    let packing = phalanx_sys::spawn_blocking(move || pack(&from, &name, into));
    let plain: &[&str] = if is_plain { &["--no-same-permissions", "--no-same-owner"] } else { &[] };
    let command = [&["tar"][..], plain, &["-xmf", "-", "-C", directory][..]].concat();
    let ran = place.run(&command, Some(archive), &mut sink()).await;
    // A local error is the cause of the remote one, so report it first.
    match packing.await.map_err(CliError::new)? {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => ran,
    }
}

fn pack(from: &Path, name: &str, into: impl Write) -> io::Result<()> {
    let mut archive = tar::Builder::new(into);
    archive.follow_symlinks(false);
    match from.is_dir() {
        true => archive.append_dir_all(name, from)?,
        false => archive.append_path_with_name(from, name)?,
    }
    archive.into_inner()?.flush()
}

/// Returns the command that archives a remote path, skipping the bytes already received.
fn pack_there(path: &str, here_bytes: usize) -> [String; 5] {
    // A pipeline has the exit code of `tail`, and not every shell has `pipefail`. So tar's leaves by descriptor 4.
    let pipeline = format!("{{ tar -cf - -- \"$1\"; echo $? >&4; }} | tail -c +{} >&3", here_bytes + 1);
    let rest = format!("exec 3>&1; code=$({{ {pipeline}; }} 4>&1) && exit \"$code\"");
    // `--` keeps a name that starts with a dash from being read as an option.
    let command = if here_bytes == 0 { ["tar", "-cf", "-", "--", path] } else { ["sh", "-c", &rest, "tar", path] };
    command.map(str::to_owned)
}

async fn download(place: &Place<'_>, from: &str, to: &Path, mut tries_left: i64) -> Result<(), CliError> {
    if from.trim_matches('/').is_empty() {
        return Err(CliError::new("specify a file or directory in the container, not its root"));
    }
    let from = from.trim_end_matches('/').to_owned();
    let name = from.rsplit('/').next().unwrap_or_default().to_owned();
    let to = if to.is_dir() { to.join(&name) } else { to.to_owned() };
    let (archive, mut into) = duplex(READ_BYTES);
    let archive = BufReader::with_capacity(READ_BYTES, SyncIoBridge::new(archive));
    let prefix = PathBuf::from(from.trim_start_matches('/'));
    let unpacking = phalanx_sys::spawn_blocking(move || unpack(archive, &prefix, &to));
    let mut here_bytes = 0;
    let ran = loop {
        let command = pack_there(&from, here_bytes);
        let mut counted = InspectWriter::new(&mut into, |bytes: &[u8]| here_bytes += bytes.len());
        match place.run(&command.each_ref().map(String::as_str), None, &mut counted).await {
            Err(error) if tries_left != 0 && is_broken(&error) => warn(&format!("warning: {error}; resuming")),
            ended => break ended,
        }
        tries_left -= 1;
    };
    // Signal the end of the archive to the extractor.
    drop(into);
    let unpacked = unpacking.await.map_err(CliError::new)?;
    match ran {
        // The extractor stopped reading, and its error is reported instead.
        Ok(()) | Err(CliError::BrokenPipe) => {}
        Err(other) => return Err(other),
    }
    for left_out in unpacked? {
        warn(&format!("warning: skipped {left_out}"));
    }
    Ok(())
}

/// Extracts the files below `prefix` to `to`. Returns the skipped entries with reasons.
fn unpack(archive: impl Read, prefix: &Path, to: &Path) -> io::Result<Vec<String>> {
    let mut archive = tar::Archive::new(archive);
    let mut left_out = Vec::new();
    let mut any = false;
    for entry in archive.entries()? {
        let mut entry = entry?;
        let path = entry.path()?.into_owned();
        let Some(inside) = below(&path, prefix) else {
            left_out.push(format!("{}: outside the requested path", path.display()));
            continue;
        };
        let target = if inside.as_os_str().is_empty() { to.to_owned() } else { to.join(inside) };
        let kind = entry.header().entry_type();
        if kind.is_dir() {
            std::fs::create_dir_all(&target)?;
        } else if kind.is_file() {
            if let Some(directory) = target.parent().filter(|directory| !directory.as_os_str().is_empty()) {
                std::fs::create_dir_all(directory)?;
            }
            let capacity = entry.size().min(READ_BYTES as u64) as usize;
            let mut file = BufWriter::with_capacity(capacity, std::fs::File::create(&target)?);
            io::copy(&mut entry, &mut file)?;
            let file = file.into_inner()?;
            if let Ok(mode) = entry.header().mode() {
                use std::os::unix::fs::PermissionsExt;
                file.set_permissions(std::fs::Permissions::from_mode(mode & MODE_MASK))?;
            }
        } else {
            left_out.push(format!("{}: neither a file nor a directory", path.display()));
            continue;
        }
        any = true;
    }
    // Drain the input, so that the sender can finish.
    io::copy(&mut archive.into_inner(), &mut io::sink())?;
    match any || !left_out.is_empty() {
        true => Ok(left_out),
        false => Err(io::Error::new(io::ErrorKind::NotFound, "the container sent no files")),
    }
}

/// Returns `path` relative to `prefix`, or `None` if it points anywhere else.
fn below(path: &Path, prefix: &Path) -> Option<PathBuf> {
    let plain = |path: &Path| -> Option<PathBuf> {
        let mut plain = PathBuf::new();
        for part in path.components() {
            match part {
                Component::Normal(name) => plain.push(name),
                Component::CurDir | Component::RootDir => {}
                Component::ParentDir | Component::Prefix(_) => return None,
            }
        }
        Some(plain)
    };
    plain(path)?.strip_prefix(plain(prefix)?).ok().map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_path_has_the_pod_name_before_the_colon() {
        let place = |namespace, pod, path| Some(Remote { namespace, pod, path });
        assert_eq!(remote("web:/tmp/a:b"), place(None, "web", "/tmp/a:b"));
        assert_eq!(remote("pod/web:a"), place(None, "web", "a"));
        assert_eq!(remote("shop/web:a"), place(Some("shop"), "web", "a"));
        assert_eq!((remote("./a:b"), remote("/a:b"), remote("a")), (None, None, None));
    }

    #[test]
    fn only_an_interrupted_copy_is_retried_and_resumes_at_its_offset() {
        assert!(is_broken(&CliError::new(session::BROKE_OFF)));
        assert!(!is_broken(&CliError::new("tar exited with code 2: a: No such file or directory")));

        let dir = tempfile::tempdir().expect("tempdir");
        std::fs::write(dir.path().join("-it's $1"), "notes").expect("written");
        let packed = |here_bytes| {
            let [program, args @ ..] = pack_there("-it's $1", here_bytes);
            let ran = std::process::Command::new(program).args(args).current_dir(dir.path()).output().expect("run");
            assert!(ran.status.success(), "{ran:?}");
            ran.stdout
        };
        let whole = packed(0);
        for here_bytes in [1, 700, whole.len()] {
            assert_eq!(packed(here_bytes), whole[here_bytes..], "{here_bytes}");
        }
    }

    #[test]
    fn a_resumed_copy_fails_if_tar_does() {
        let dir = tempfile::tempdir().expect("tempdir");
        for here_bytes in [0, 700] {
            let [program, args @ ..] = pack_there("missing", here_bytes);
            let ran = std::process::Command::new(program).args(args).current_dir(dir.path()).output().expect("run");
            assert!(!ran.status.success(), "{here_bytes}: {ran:?}");
        }
    }

    #[test]
    fn a_hostile_archive_writes_nothing_outside_of_the_destination() {
        let dir = tempfile::tempdir().expect("tempdir");
        let mut archive = tar::Builder::new(Vec::new());
        let mut add = |path: &str, kind: tar::EntryType, link: &str, text: &str| {
            let mut header = tar::Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(text.len() as u64);
            header.set_mode(0o4755);
            // Write the bytes directly, because the tar crate rejects such names.
            header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
            header.as_old_mut().linkname[..link.len()].copy_from_slice(link.as_bytes());
            header.set_cksum();
            archive.append(&header, text.as_bytes()).expect("added");
        };
        add("data/good", tar::EntryType::Regular, "", "fine");
        add("data/../../evil", tar::EntryType::Regular, "", "bad");
        add("/etc/evil", tar::EntryType::Regular, "", "bad");
        add("data/link", tar::EntryType::Symlink, "..", "");
        add("data/link/evil", tar::EntryType::Regular, "", "bad");
        let archive = archive.into_inner().expect("whole");
        let to = dir.path().join("in/here");
        let left_out = unpack(&archive[..], Path::new("data"), &to).expect("unpacked");
        assert_eq!(left_out.len(), 3, "{left_out:?}");
        assert_eq!(std::fs::read_to_string(to.join("good")).expect("there"), "fine");
        // The link was not created, so a path through it is a regular file below the destination.
        assert_eq!(std::fs::read_to_string(to.join("link/evil")).expect("there"), "bad");
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(to.join("good").metadata().expect("there").permissions().mode() & 0o7777, 0o755);
        let outside: Vec<_> = std::fs::read_dir(dir.path()).expect("listed").collect();
        assert_eq!(outside.len(), 1);
    }
}

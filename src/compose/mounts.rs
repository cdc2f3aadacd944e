//! A service's volumes, bind mounts, tmpfs mounts, secrets and configs.
//!
//! The cluster cannot see the machine with the Compose file, so files from there are copied into ConfigMaps and
//! Secrets. Their names end in a digest of the content, so a change rolls the pods, and old pods keep their version.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::key::Key;
use crate::project::{Project, Service, digest, name};
use crate::{Error, PROJECT, workload};

/// The prefix of an absolute path on this machine: it was relative in another file, or started with `$PWD`.
pub(crate) const LOCAL: &str = "./\0";
/// The limits of one copied file or directory. More is an error. An object holds at most 1 MiB.
const COPY_BYTES_MAX: usize = 1_000_000;
const COPY_ENTRIES_MAX: usize = 500;
/// The size of a claim without `x-size`.
const CLAIM_SIZE: &str = "10Gi";

/// What a service mounts.
#[derive(Default)]
pub(crate) struct Mounts {
    /// The pod's volumes, by name.
    pub volumes: BTreeMap<String, Value>,
    pub mounts: Vec<Value>,
    /// The claims by name. An external one is null.
    pub claims: BTreeMap<String, Value>,
    /// The ConfigMaps and Secrets, by name.
    pub copies: BTreeMap<String, Value>,
    /// The volumes that start with the image's files.
    pub filled: BTreeSet<String>,
    /// Whether the service writes to storage that outlives its pods.
    pub has_state: bool,
}

/// One mount as the file describes it.
struct Wanted<'a> {
    key: Key<'a>,
    /// `volume`, `bind`, `tmpfs`, `secrets` or `configs`.
    kind: String,
    source: String,
    read_only: bool,
    /// Whether an empty volume gets the image's files.
    is_filled: bool,
}

/// A copied file. Its path is empty unless it is in a copied directory.
struct File {
    path: String,
    content: Vec<u8>,
    mode: u32,
}

impl Mounts {
    pub fn of(project: &Project, service: &Service) -> Result<Self, Error> {
        let inherited = service.key.get("volumes_from");
        // Without the mounts, the service would write its data into the container.
        if !inherited.items()?.is_empty() {
            return Err(inherited.error("not supported; list the volumes under `volumes`"));
        }
        let mut all = Self::default();
        for (target, wanted) in wanted(&service.key)? {
            let mut mount = json!({"mountPath": target, "readOnly": wanted.read_only.then_some(true)});
            let volume = match wanted.kind.as_str() {
                "tmpfs" => {
                    let size = wanted.key.get("tmpfs").get("size").size()?;
                    let option = Value::from(wanted.source.split(',').find_map(|option| option.strip_prefix("size=")));
                    if wanted
                        .source
                        .split(',')
                        .any(|option| !["", "rw"].contains(&option) && !option.starts_with("size="))
                    {
                        wanted.key.warn("options other than size are ignored");
                    }
                    json!({"emptyDir": {"medium": "Memory", "sizeLimit": size.or(wanted.key.with(&option).size()?)}})
                }
                "shm" => json!({"emptyDir": {"medium": "Memory", "sizeLimit": wanted.key.size()?}}),
                "volume" => {
                    mount["subPath"] = wanted.key.get("volume").get("subpath").word()?.into();
                    all.volume(project, service, &wanted, &target)?
                }
                "bind" => all.bind(project, service, &wanted, &mut mount)?,
                "secrets" | "configs" => all.granted(project, service, &wanted, &mut mount)?,
                other => return Err(wanted.key.error(format!("mounts of the type {other:?} are not supported"))),
            };
            let is_claim = volume.get("persistentVolumeClaim").is_some();
            all.has_state |= !wanted.read_only && (is_claim || volume["hostPath"]["type"] == "DirectoryOrCreate");
            // A pod must list a claim only once.
            let known = all.volumes.iter().find(|(_, known)| is_claim && **known == volume);
            let short = name(target.rsplit('/').next().unwrap_or_default());
            let id = known.map_or_else(|| format!("{short}-{}", &digest(&target)[..6]), |(id, _)| id.clone());
            if wanted.kind == "volume" && wanted.is_filled && !wanted.read_only && volume.get("nfs").is_none() {
                all.filled.insert(id.clone());
            }
            mount["name"] = id.as_str().into();
            all.mounts.push(mount);
            all.volumes.insert(id, volume);
        }
        Ok(all)
    }

    fn volume(&mut self, project: &Project, service: &Service, wanted: &Wanted, target: &str) -> Result<Value, Error> {
        if wanted.source.is_empty() {
            // Each replica has its own anonymous volume. Compose keeps it across updates, and Swarm does not.
            return match workload::replicas(&service.key)? {
                Some(0 | 1) => {
                    self.claim(project, service, wanted, &format!("{}-{}{target}", project.name, service.name), None)
                }
                _ => Ok(json!({"emptyDir": {}})),
            };
        }
        let definition = defined(project, "volumes", wanted)?;
        if let Some(external) = external(&definition, wanted)? {
            self.claims.insert(external.clone(), Value::Null);
            return Ok(json!({"persistentVolumeClaim": {"claimName": external}}));
        }
        if definition.get("driver").word()?.is_some_and(|driver| driver != "local") {
            let remedy = "create a PersistentVolumeClaim, and set `external: true`";
            return Err(definition.get("driver").error(format!("volume drivers are not supported; {remedy}")));
        }
        let options = definition.get("driver_opts").map()?;
        let option = |name: &str| options.get(name).word().map(Option::unwrap_or_default);
        let (kind, flags, device) = (option("type")?, option("o")?, option("device")?);
        let server = flags.split(',').find_map(|flag| flag.strip_prefix("addr="));
        match (kind.as_str(), server) {
            ("", _) if device.is_empty() => {}
            ("nfs" | "nfs4", Some(server)) => {
                return Ok(json!({"nfs": {"server": server, "path": device.rsplit(':').next()}}));
            }
            _ if flags.contains("bind") && device.starts_with('/') => return Ok(on_node(wanted, &device)),
            _ => return Err(options.error("only NFS (addr=...) and bind mounts of absolute paths are supported")),
        }
        let id = definition.get("name").word()?.unwrap_or_else(|| format!("{}-{}", project.name, wanted.source));
        let names = project.root.value["volumes"].as_object().into_iter().flat_map(|volumes| volumes.keys());
        if names.filter(|other| name(other) == name(&wanted.source)).count() > 1 {
            return Err(definition.error("another volume would get the same claim; rename one"));
        }
        self.claim(project, service, wanted, &id, definition.get("x-size").size()?)
    }

    fn claim(
        &mut self,
        project: &Project,
        service: &Service,
        wanted: &Wanted,
        id: &str,
        size: Option<String>,
    ) -> Result<Value, Error> {
        if workload::replicas(&service.key)?.is_none() {
            return Err(wanted.key.error("a volume is on one node; in a global service, mount an absolute path"));
        }
        let (id, size) = (name(id), size.unwrap_or_else(|| CLAIM_SIZE.to_owned()));
        let claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim",
            "metadata": {"name": id, "labels": {PROJECT: project.name}},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}},
        });
        self.claims.insert(id.clone(), claim);
        Ok(json!({"persistentVolumeClaim": {"claimName": id}}))
    }

    fn bind(
        &mut self,
        project: &Project,
        service: &Service,
        wanted: &Wanted,
        mount: &mut Value,
    ) -> Result<Value, Error> {
        let (key, source) = (&wanted.key, wanted.source.as_str());
        let Some(path) = local(project, wanted) else { return Ok(on_node(wanted, source)) };
        let shown = path.strip_prefix(project.directory).map_or(path.clone(), |inside| Path::new(".").join(inside));
        let shown = shown.display().to_string();
        let mut files = Vec::new();
        let failed = |why: io::Error| {
            key.error(format!(
                "cannot copy {shown} to the cluster: {why}; put the files into the image, or use a named volume or \
                 an absolute path on the node"
            ))
        };
        if path.try_exists().map_err(failed)? {
            collect(&path, "", &mut files, &mut 0).map_err(failed)?;
        }
        if files.iter().all(|file| [".gitkeep", ".keep", ".gitignore"].contains(&file.path.as_str())) {
            let is_file =
                Path::new(mount["mountPath"].as_str().unwrap_or_default()).extension().is_some_and(|of| of != "d");
            let written = written(project)?;
            if !path.exists() && (!written.contains(&path) || is_file && path.extension().is_some()) {
                return Err(key.error(format!("{shown} does not exist")));
            }
            if let Some(inner) =
                written.range(path.clone()..).find(|next| **next != path).filter(|next| next.starts_with(&path))
            {
                let remedy = "to share the files, use a named volume with `subpath`";
                key.warn(format!(
                    "{shown} will not contain {}, which is mounted separately; {remedy}",
                    inner.display()
                ));
            }
            key.warn(format!("{shown} is missing or empty, so a volume in the cluster takes its place"));
            let id = if source.starts_with('~') { source } else { &shown };
            let id = format!("{}-{}-{}", project.name, name(id), &digest(id)[..6]);
            return self.claim(project, service, wanted, &id, None);
        }
        if !wanted.read_only {
            let remedy = "use a named volume or an absolute path on the node";
            if files.iter().any(|file| file.content.starts_with(b"SQLite format 3\0")) {
                return Err(key.error(format!("{shown} has a database, and a copy would be read-only; {remedy}")));
            }
            key.warn(format!(
                "{shown} is copied to the cluster, and is read-only there; add `:ro` to confirm, or, if the service \
                 writes to it, {remedy}"
            ));
        }
        let is_secret = files
            .iter()
            .any(|file| file.path.ends_with(".env") || String::from_utf8_lossy(&file.content).contains("PRIVATE KEY"));
        Ok(self.copy(project, service, &files, is_secret || shown.ends_with(".env"), mount))
    }

    /// A secret or a config.
    fn granted(
        &mut self,
        project: &Project,
        service: &Service,
        wanted: &Wanted,
        mount: &mut Value,
    ) -> Result<Value, Error> {
        let (definition, is_secret) = (defined(project, &wanted.kind, wanted)?, wanted.kind == "secrets");
        let mode = wanted.key.get("mode");
        let octal = |text: &str| u32::from_str_radix(text.trim_start_matches("0o"), 8).ok();
        let mut mode = if mode.value.is_string() { mode.parsed("an octal mode", octal)? } else { mode.count()? };
        for owner in ["uid", "gid"].map(|name| wanted.key.get(name)) {
            if owner.word()?.is_some_and(|id| id != "0") {
                owner.warn("ignored: the file belongs to root, and every user in the container can read it");
                mode = mode.map(|mode| mode | 0o444);
            }
        }
        let mode = mode.map(|mode| mode & 0o777);
        if let Some(external) = external(&definition, wanted)? {
            let kind = if is_secret { "secret generic" } else { "configmap" };
            let key = &wanted.source;
            definition.warn(format!("must exist: phalanx create {kind} {external} --from-file={key}=FILE"));
            mount["subPath"] = key.as_str().into();
            return Ok(projection(&external, is_secret, json!([{"key": key, "path": key, "mode": mode}])));
        }
        let mut files = Vec::new();
        let (file, variable) = (definition.get("file"), definition.get("environment"));
        let inline = |content: String| File { path: String::new(), content: content.into_bytes(), mode: 0o444 };
        if let Some(path) = file.word()? {
            collect(&project.path(&path), "", &mut files, &mut 0)
                .map_err(|why| file.error(format!("{path}: {why}")))?;
        } else if let Some(name) = variable.word()? {
            let unset = || variable.error(format!("the variable {name} is not set"));
            files.push(inline(project.variables.get(&name).ok_or_else(unset)?.clone()));
        } else {
            let missing = || definition.error("one of file, environment, content and external is required");
            files.push(inline(definition.get("content").text()?.ok_or_else(missing)?));
        }
        definition.get("name");
        files.iter_mut().for_each(|file| file.mode = mode.unwrap_or(file.mode));
        Ok(self.copy(project, service, &files, is_secret, mount))
    }

    fn copy(
        &mut self,
        project: &Project,
        service: &Service,
        files: &[File],
        is_secret: bool,
        mount: &mut Value,
    ) -> Value {
        let (mut data, mut items) = (BTreeMap::new(), Vec::new());
        for (index, file) in files.iter().enumerate() {
            let path = if file.path.is_empty() { "file" } else { &file.path };
            let key = format!("{index}-{}", name(path));
            items.push(json!({"key": key, "path": path, "mode": file.mode}));
            data.insert(key, file.content.as_slice());
            if file.path.is_empty() {
                mount["subPath"] = path.into();
            }
        }
        mount["readOnly"] = true.into();
        projection(&self.store(project, service, &data, is_secret), is_secret, items.into())
    }

    /// Adds a ConfigMap or a Secret, and returns its name.
    pub fn store(
        &mut self,
        project: &Project,
        service: &Service,
        data: &BTreeMap<String, &[u8]>,
        is_secret: bool,
    ) -> String {
        let mut object = project.object(service, "v1", if is_secret { "Secret" } else { "ConfigMap" }, "");
        for (key, content) in data {
            match std::str::from_utf8(content) {
                Ok(text) if !is_secret && !text.contains('\0') => object["data"][key] = text.into(),
                _ => object[if is_secret { "data" } else { "binaryData" }][key] = STANDARD.encode(content).into(),
            }
        }
        let id = format!("{}-{}", service.name, digest(&object.to_string()));
        object["metadata"]["name"] = id.as_str().into();
        object["immutable"] = true.into();
        self.copies.insert(id.clone(), object);
        id
    }
}

/// Reads a service's mounts, by target. A later one replaces an earlier one.
fn wanted<'a>(service: &Key<'a>) -> Result<BTreeMap<String, Wanted<'a>>, Error> {
    let mut all = BTreeMap::new();
    for list in ["shm_size", "volumes", "tmpfs", "configs", "secrets"] {
        for key in service.get(list).items()? {
            let is_long = key.value.is_object();
            let text = if is_long { key.get("source").word()?.unwrap_or_default() } else { key.required()? };
            let mut wanted = Wanted {
                key: key.clone(),
                kind: list.to_owned(),
                source: text.clone(),
                read_only: false,
                is_filled: true,
            };
            let target = match list {
                "shm_size" => {
                    wanted.kind = "shm".to_owned();
                    "/dev/shm".to_owned()
                }
                "tmpfs" => {
                    let (target, options) = text.split_once(':').unwrap_or((&text, ""));
                    wanted.source = options.to_owned();
                    target.to_owned()
                }
                "volumes" if is_long => {
                    wanted.kind = key.get("type").required()?;
                    wanted.read_only = key.get("read_only").is_true()?;
                    wanted.is_filled = !key.get("volume").get("nocopy").is_true()?;
                    key.get("bind").get("create_host_path");
                    if wanted.kind == "bind" {
                        key.get("source").required()?;
                    }
                    key.get("target").required()?
                }
                "volumes" => short_volume(&text, &mut wanted)?,
                _ => {
                    let directory = Path::new(if list == "secrets" { "/run/secrets" } else { "/" });
                    directory.join(key.get("target").word()?.unwrap_or(text)).display().to_string()
                }
            };
            if !target.starts_with('/') {
                return Err(key.error(format!("the path in the container, {target:?}, must be absolute")));
            }
            let target = Path::new(&target).components().collect::<PathBuf>().display().to_string();
            all.insert(target, wanted).inspect(|replaced| replaced.key.skip());
        }
    }
    Ok(all)
}

/// The source of a bind mount, if it is on this machine. An absolute path is on the node.
fn local(project: &Project, wanted: &Wanted) -> Option<PathBuf> {
    let source = wanted.source.as_str();
    let is_local = wanted.kind == "bind" && !source.starts_with('/');
    is_local.then(|| project.path(source.strip_prefix(LOCAL).unwrap_or(source)).components().collect())
}

/// The paths on this machine that some service mounts writable.
fn written<'p>(project: &'p Project) -> Result<&'p BTreeSet<PathBuf>, Error> {
    if let Some(paths) = project.written.get() {
        return Ok(paths);
    }

    let mut paths = BTreeSet::new();
    for service in &project.services {
        let mounts = wanted(&service.key)?;
        paths.extend(mounts.values().filter(|mount| !mount.read_only).filter_map(|mount| local(project, mount)));
    }
    Ok(project.written.get_or_init(|| paths))
}

/// Reads `[SOURCE:]TARGET[:OPTIONS]`, and returns the target.
fn short_volume(text: &str, wanted: &mut Wanted) -> Result<String, Error> {
    let (source, target, options) = match text.split(':').collect::<Vec<_>>()[..] {
        [target] => ("", target, ""),
        [source, target] if !source.is_empty() => (source, target, ""),
        [source, target, options] if !source.is_empty() => (source, target, options),
        _ => return Err(wanted.key.error(format!("{text:?} is not SOURCE:TARGET or SOURCE:TARGET:OPTIONS"))),
    };
    wanted.source = source.to_owned();
    wanted.kind = if source.starts_with(['.', '/', '~']) { "bind" } else { "volume" }.to_owned();
    for option in options.split(',') {
        match option {
            "" | "rw" => {}
            "ro" => wanted.read_only = true,
            "nocopy" => wanted.is_filled = false,
            other => wanted.key.warn(format!("the option {other} is ignored")),
        }
    }
    Ok(target.to_owned())
}

/// The top-level definition of a volume, secret or config.
fn defined<'a>(project: &Project<'a>, kind: &str, wanted: &Wanted) -> Result<Key<'a>, Error> {
    match project.root.value[kind].get(&wanted.source) {
        Some(_) => project.root.get(kind).get(&wanted.source).map(),
        None => Err(wanted.key.error(format!("{:?} is not defined; add it to the top-level `{kind}`", wanted.source))),
    }
}

/// The name of the existing object, if the definition is external.
fn external(definition: &Key, wanted: &Wanted) -> Result<Option<String>, Error> {
    let external = definition.get("external");
    if !external.value.is_object() && !external.is_true()? {
        return Ok(None);
    }
    let written = external.get("name").or(definition.get("name")).word()?;
    Ok(Some(written.as_ref().unwrap_or(&wanted.source).split('.').map(name).collect::<Vec<_>>().join(".")))
}

fn on_node(wanted: &Wanted, path: &str) -> Value {
    // Docker creates a missing directory. Whether the path is a file is not known here, so guess from its name.
    let is_system = ["/dev", "/proc", "/sys", "/run", "/var/run"].iter().any(|top| Path::new(path).starts_with(top));
    let is_file =
        Path::new(path).extension().is_some_and(|of| of != "d") || Path::new(path).parent() == Some(Path::new("/etc"));
    let creates = !wanted.read_only && !is_system && !is_file;
    let place = format!("{path} is a path on whichever node runs the service");
    if path.ends_with("docker.sock") {
        wanted.key.warn("nodes do not run Docker, so a program that needs its socket will not work");
    } else if creates {
        let remedy = "with several nodes, choose one with `deploy.placement.constraints: [node.hostname == NAME]`";
        wanted.key.warn(format!("{place}, and its data does not follow the service; {remedy}"));
    } else {
        wanted.key.warn(place);
    }
    json!({"hostPath": {"path": path, "type": creates.then_some("DirectoryOrCreate")}})
}

fn projection(name: &str, is_secret: bool, items: Value) -> Value {
    match is_secret {
        true => json!({"secret": {"secretName": name, "items": items}}),
        false => json!({"configMap": {"name": name, "items": items}}),
    }
}

/// Reads a file, or the files below a directory. Links inside a directory are not followed out of it, so that a
/// checked-out project cannot pull in other files unseen.
fn collect(root: &Path, inner: &str, files: &mut Vec<File>, entries: &mut usize) -> io::Result<()> {
    let path = if inner.is_empty() { root.to_owned() } else { root.join(inner) };
    *entries += 1;
    if *entries > COPY_ENTRIES_MAX {
        return Err(io::Error::other(format!("it has more than {COPY_ENTRIES_MAX} entries")));
    }
    if !path.canonicalize()?.starts_with(root.canonicalize()?) {
        return Err(io::Error::other(format!("the link {inner} leads out of it")));
    }
    let about = path.metadata()?;
    if about.is_dir() {
        let names: io::Result<BTreeSet<_>> = path.read_dir()?.map(|entry| Ok(entry?.file_name())).collect();
        for name in names?.into_iter().filter(|name| name != ".git") {
            collect(root, &Path::new(inner).join(name).to_string_lossy(), files, entries)?;
        }
        return Ok(());
    }
    if !about.is_file() {
        return Err(io::Error::other(format!("{} is not a regular file", path.display())));
    }
    let room = COPY_BYTES_MAX - files.iter().map(|file| file.content.len()).sum::<usize>();
    let mut content = Vec::new();
    if std::fs::File::open(&path)?.take(room as u64 + 1).read_to_end(&mut content)? > room {
        return Err(io::Error::other("it is larger than 1 MB"));
    }
    // The copy belongs to root, so the container's user needs the permissions of others.
    let mode = if about.permissions().mode() & 0o100 == 0 { 0o444 } else { 0o555 };
    files.push(File { path: inner.to_owned(), content, mode });
    Ok(())
}

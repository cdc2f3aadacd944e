//! Reads kubeconfig files into the types of the `kube` crate.
//!
//! Files are parsed by `phalanx_yaml`, like all other YAML. As in kubectl, a number is accepted where a string is
//! expected.

use std::io::{Error, ErrorKind, Result};
use std::path::{Path, PathBuf};

use kube::Config;
use kube::config::{KubeConfigOptions, Kubeconfig, KubeconfigError};
use phalanx_api::yaml;
use serde_json::Value;

/// Several kubeconfig files, merged by kubectl's rules: the first file to define an entry or set a value wins.
#[derive(Debug, Default)]
pub struct Merged {
    /// The merged configuration.
    pub config: Kubeconfig,
    /// Each cluster's name, with the file that defines it.
    homes: Vec<(String, PathBuf)>,
}

impl Merged {
    /// Merges a file, at lower precedence than those already added.
    ///
    /// # Errors
    /// Fails, without changing `self`, if the file is unreadable or not a valid kubeconfig.
    pub fn add(&mut self, file: &Path) -> Result<()> {
        // `merge` rejects files whose `kind` or `apiVersion` differ.
        let next = Kubeconfig { kind: None, api_version: None, ..read(file)? };
        self.homes.extend(next.clusters.iter().map(|cluster| (cluster.name.clone(), file.to_owned())));
        self.config = std::mem::take(&mut self.config).merge(next).map_err(invalid)?;
        Ok(())
    }

    /// Returns the file that defines `cluster`.
    pub fn home_of(&self, cluster: &str) -> Option<&Path> {
        self.homes.iter().find(|(name, _)| name == cluster).map(|(_, file)| file.as_path())
    }
}

/// Reads a kubeconfig file, and resolves relative paths against its directory.
///
/// # Errors
/// Fails if the file is unreadable or invalid. The message includes the position of the error.
pub fn read(path: &Path) -> Result<Kubeconfig> {
    let mut config = parse(&phalanx_yaml::file(path)?)?;
    let Some(dir) = path.parent() else { return Ok(config) };
    for cluster in config.clusters.iter_mut().filter_map(|named| named.cluster.as_mut()) {
        from(dir, &mut cluster.certificate_authority);
    }
    for user in config.auth_infos.iter_mut().filter_map(|named| named.auth_info.as_mut()) {
        from(dir, &mut user.client_certificate);
        from(dir, &mut user.client_key);
        from(dir, &mut user.token_file);
        // A bare command name is looked up in `PATH`.
        if let Some(exec) = user.exec.as_mut().filter(|exec| exec.command.as_ref().is_some_and(|of| of.contains('/'))) {
            from(dir, &mut exec.command);
        }
    }
    Ok(config)
}

/// Parses a kubeconfig. If it has several documents, the first definition of a name wins.
///
/// # Errors
/// Fails if the text is not a valid kubeconfig. The message includes the position of the error.
pub fn parse(text: &str) -> Result<Kubeconfig> {
    let documents = yaml::documents(text).map_err(invalid)?;
    documents.into_iter().try_fold(Kubeconfig::default(), |config, (document, line)| {
        let next = phalanx_yaml::of_value(texts(document));
        let mut next: Kubeconfig = next.map_err(|error| invalid(format!("line {line}: {error}")))?;
        // Some tools write an empty string for an unset context.
        next.current_context = next.current_context.filter(|name| !name.is_empty());
        config.merge(next).map_err(invalid)
    })
}

/// Builds the client configuration for the current context.
///
/// Uses a proxy only if the kubeconfig specifies one. `HTTPS_PROXY` is ignored, because with it `kube` rejects every
/// server, even a local one.
///
/// # Errors
/// Fails if the kubeconfig is incomplete, or a file that it refers to is unreadable.
pub async fn way(kubeconfig: Kubeconfig) -> std::result::Result<Config, KubeconfigError> {
    let has_proxy = names_proxy(&kubeconfig);
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    config.proxy_url = config.proxy_url.filter(|_| has_proxy);
    Ok(config)
}

fn names_proxy(config: &Kubeconfig) -> bool {
    let context = config.contexts.iter().find(|known| Some(&known.name) == config.current_context.as_ref());
    let cluster = context.and_then(|known| Some(&known.context.as_ref()?.cluster));
    let cluster = config.clusters.iter().find(|known| Some(&known.name) == cluster);
    let proxy = cluster.and_then(|known| known.cluster.as_ref()?.proxy_url.as_ref());
    proxy.is_some_and(|url| !url.is_empty())
}

fn invalid(why: impl ToString) -> Error {
    Error::new(ErrorKind::InvalidData, why.to_string())
}

/// Converts numbers to strings, because a kubeconfig has no numeric fields.
fn texts(value: Value) -> Value {
    match value {
        Value::Number(number) => Value::String(number.to_string()),
        Value::Array(items) => Value::Array(items.into_iter().map(texts).collect()),
        Value::Object(fields) => Value::Object(fields.into_iter().map(|(name, value)| (name, texts(value))).collect()),
        other => other,
    }
}

fn from(dir: &Path, path: &mut Option<String>) {
    let whole = path.as_ref().filter(|path| Path::new(path).is_relative()).map(|path| dir.join(path));
    if let Some(whole) = whole.as_deref().and_then(Path::to_str) {
        *path = Some(whole.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kubeconfig_from_another_tool_is_read_with_its_paths_and_documents() {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("config");
        let text = "
apiVersion: v1
kind: Config
current-context: 7
clusters:
- name: mine
  cluster: {server: 'https://10.0.0.1:6443', certificate-authority: ca.pem, insecure-skip-tls-verify: false}
users:
- name: me
  user:
    client-certificate: /etc/me.pem
    exec: {apiVersion: client.authentication.k8s.io/v1, command: login}
contexts:
---
clusters:
- {name: mine, cluster: {server: 'https://10.0.0.2:6443'}}
users:
- {name: other, user: {password: 1234, exec: {command: ./login}}}
contexts:
- {name: 7, context: {cluster: mine, user: me}}
";
        std::fs::write(&file, text).expect("written");
        let config = read(&file).expect("a kubeconfig");
        assert_eq!((config.current_context.as_deref(), &*config.contexts[0].name), (Some("7"), "7"));
        let [cluster] = &*config.clusters else { panic!("one cluster") };
        let cluster = cluster.cluster.as_ref().expect("a cluster");
        assert_eq!(cluster.server.as_deref(), Some("https://10.0.0.1:6443"));
        assert_eq!(cluster.certificate_authority.as_deref().map(Path::new), Some(&*dir.path().join("ca.pem")));
        let users: Vec<_> = config.auth_infos.iter().filter_map(|user| user.auth_info.as_ref()).collect();
        assert_eq!(users[0].client_certificate.as_deref(), Some("/etc/me.pem"));
        let commands = users.iter().filter_map(|user| user.exec.as_ref()?.command.clone());
        let below = dir.path().join("./login").display().to_string();
        assert_eq!(commands.collect::<Vec<_>>(), ["login".to_owned(), below]);
    }

    #[test]
    fn multiple_files_are_merged_and_the_first_value_wins() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = ["a", "b"].map(|name| dir.path().join(name).join("config"));
        let texts = [
            "
current-context: ''
clusters: [{name: mine, cluster: {server: 'https://a:1', certificate-authority: ca.pem}}]
users: [{name: me, user: {token: a}}]
",
            "
current-context: second
clusters:
- {name: mine, cluster: {server: 'https://b:1', tls-server-name: b}}
- {name: other, cluster: {server: 'https://b:2', certificate-authority: ca.pem}}
users: [{name: me, user: {username: b}}]
contexts: [{name: second, context: {cluster: other, user: me}}]
",
        ];
        for (file, text) in files.iter().zip(texts) {
            std::fs::create_dir(file.parent().expect("a directory")).expect("made");
            std::fs::write(file, text).expect("written");
        }
        let mut all = Merged::default();
        for file in &files {
            all.add(file).expect("a kubeconfig");
        }
        let (config, [a, b]) = (&all.config, &files);
        assert_eq!(config.current_context.as_deref(), Some("second"));
        let clusters: Vec<_> = config.clusters.iter().filter_map(|named| named.cluster.as_ref()).collect();
        let [mine, other] = &*clusters else { panic!("{clusters:?}") };
        assert_eq!((mine.server.as_deref(), mine.tls_server_name.as_deref()), (Some("https://a:1"), None));
        for (cluster, file) in [(mine, a), (other, b)] {
            let beside = file.with_file_name("ca.pem");
            assert_eq!(cluster.certificate_authority.as_deref().map(Path::new), Some(&*beside));
        }
        let [me] = &*config.auth_infos else { panic!("one user") };
        assert!(me.auth_info.as_ref().is_some_and(|me| me.token.is_some() && me.username.is_none()));
        assert_eq!((all.home_of("mine"), all.home_of("other"), all.home_of("no")), (Some(&**a), Some(&**b), None));

        std::fs::write(b, "clusters: 3").expect("written");
        let why = all.add(b).expect_err("no kubeconfig").to_string();
        assert!(why.starts_with("line 1: ") && all.config.clusters.len() == 2, "{why}");
    }

    /// Runs in a child process with a proxy in its environment.
    #[tokio::test]
    async fn the_cluster_proxy_setting_is_used_instead_of_the_environment_proxy() {
        const PROXY: &str = "HTTPS_PROXY";
        if std::env::var_os(PROXY).is_none() {
            let name = "the_cluster_proxy_setting_is_used_instead_of_the_environment_proxy";
            let mut behind = std::process::Command::new(std::env::current_exe().expect("this test"));
            let output = behind.arg(name).env(PROXY, "http://proxy.example:3128").output().expect("run");
            let said = String::from_utf8_lossy(&output.stdout);
            assert!(output.status.success() && said.contains("1 passed"), "{said}");
            return;
        }
        let file = "
current-context: near
clusters:
- {name: a, cluster: {server: 'https://127.0.0.1:6443'}}
- {name: b, cluster: {server: 'https://b.example:6443', proxy-url: 'http://b.example:8080'}}
contexts:
- {name: near, context: {cluster: a}}
- {name: far, context: {cluster: b}}
";
        let mut kubeconfig = parse(file).expect("a kubeconfig");
        assert_eq!(way(kubeconfig.clone()).await.expect("enough").proxy_url, None);
        kubeconfig.current_context = Some("far".to_owned());
        let proxy = way(kubeconfig).await.expect("enough").proxy_url.map(|url| url.to_string());
        assert_eq!(proxy.as_deref(), Some("http://b.example:8080/"));
    }

    #[test]
    fn errors_include_the_line_number() {
        for (text, line) in [("clusters: ]", "line 1"), ("kind: Config\n---\nclusters: 3\n", "line 3")] {
            let error = parse(text).expect_err("no kubeconfig").to_string();
            assert!(error.contains(line), "{error}");
        }
        assert!(parse("").expect("an empty one").contexts.is_empty());
    }
}

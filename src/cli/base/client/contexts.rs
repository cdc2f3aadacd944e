//! Lists the clusters that the kubeconfig files name, for commands that show all of them.
//!
//! Merging hides a cluster if two files use the same names, as those of two Phalanx clusters do by default. So a
//! context whose own file defines its cluster and its user is read from that file alone.

use std::path::PathBuf;

use kube::config::Kubeconfig;
use phalanx_local::kubeconfig::{self, Merged};

use super::servers::own_authority;
use crate::Global;
use crate::reach::Reach;

/// A cluster with one user, and the contexts that name both.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownContext {
    /// A unique name: that of the context, followed by its file if an earlier file has the same name.
    pub name: String,
    /// The other contexts, such as the one for each server of a Phalanx cluster.
    pub aliases: Vec<String>,
    /// The URL of the API server.
    pub server: String,
    /// The name of the user.
    pub user: String,
    /// The default namespace, if the context has one.
    pub namespace: Option<String>,
    /// Equal for all contexts of one cluster.
    pub cluster: String,
    /// Whether commands use this context by default.
    pub is_current: bool,
    context: String,
    /// `None` if the context needs entries of several files.
    file: Option<PathBuf>,
}

impl KnownContext {
    /// Reads the contexts, the current one first. Skips unreadable files, which connecting reports.
    pub fn all(global: &Global) -> Vec<Self> {
        let (mut merged, mut files) = (Merged::default(), Vec::new());
        for file in global.kubeconfigs() {
            if let (Ok(()), Ok(config)) = (merged.add(&file), kubeconfig::read(&file)) {
                files.push((file, config));
            }
        }
        of(&merged.config, &files)
    }

    /// Returns flags that select this context whatever becomes current later. They share no credentials with `global`.
    pub fn flags(&self, global: &Global) -> Global {
        let kubeconfig = self.file.clone().or_else(|| global.kubeconfig.clone());
        Global { kubeconfig, context: Some(self.context.clone()), reach: Reach::default(), ..global.clone() }
    }
}

fn of(merged: &Kubeconfig, files: &[(PathBuf, Kubeconfig)]) -> Vec<KnownContext> {
    let mut found: Vec<KnownContext> = Vec::new();
    for (file, own) in files {
        for named in &own.contexts {
            let is_taken = found.iter().any(|known| known.context == named.name);
            let one = match resolve(own, &named.name) {
                (one, true) => KnownContext { file: Some(file.clone()), ..one },
                // In the merged files, the name means the earlier context.
                _ if is_taken => continue,
                _ => resolve(merged, &named.name).0,
            };
            let name = if is_taken { format!("{} ({})", named.name, file.display()) } else { named.name.clone() };
            let is_current = !is_taken && merged.current_context.as_ref() == Some(&named.name);
            found.push(KnownContext { name, is_current, ..one });
        }
    }
    found.sort_by_key(|one| !one.is_current);
    let mut all: Vec<KnownContext> = Vec::new();
    for one in found {
        let is_same = |known: &&mut KnownContext| known.cluster == one.cluster && known.user == one.user;
        match all.iter_mut().find(is_same) {
            Some(known) if known.context == one.context || known.aliases.contains(&one.context) => {}
            Some(known) => known.aliases.push(one.context),
            None => all.push(one),
        }
    }
    all
}

/// Returns a context, and whether `config` defines all that it refers to.
fn resolve(config: &Kubeconfig, name: &str) -> (KnownContext, bool) {
    let context = config.contexts.iter().find(|known| known.name == name);
    let context = context.and_then(|known| known.context.clone()).unwrap_or_default();
    let cluster = config.clusters.iter().find(|known| known.name == context.cluster);
    let cluster = cluster.and_then(|known| known.cluster.as_ref());
    let user = context.user.unwrap_or_default();
    let is_whole = cluster.is_some() && (user.is_empty() || config.auth_infos.iter().any(|known| known.name == user));
    let server = cluster.and_then(|cluster| cluster.server.clone()).unwrap_or_default();
    let one = KnownContext {
        name: name.to_owned(),
        aliases: Vec::new(),
        cluster: cluster.and_then(own_authority).unwrap_or(&server).clone(),
        server,
        user,
        namespace: context.namespace.filter(|namespace| !namespace.is_empty()),
        is_current: false,
        context: name.to_owned(),
        file: None,
    };
    (one, is_whole)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use phalanx_security::{Authority, render_kubeconfig};

    use super::*;

    fn listed(texts: &[&str]) -> Vec<KnownContext> {
        let parse = |text: &str| kubeconfig::parse(text).expect("a kubeconfig");
        let files: Vec<_> = (1..).zip(texts).map(|(at, text)| (PathBuf::from(format!("f{at}")), parse(text))).collect();
        let merged =
            files.iter().fold(Kubeconfig::default(), |all, (_, next)| all.merge(next.clone()).expect("merged"));
        of(&merged, &files)
    }

    /// Returns the kubeconfig of a new cluster with two servers.
    fn phalanx(server: &str) -> String {
        let ca = Authority::create("phalanx").expect("an authority");
        let identity = ca.issue_client("u", &["g".into()]).expect("a client");
        let config =
            phalanx_security::Kubeconfig { cluster: "phalanx", server, ca_pem: ca.cert_pem(), identity: &identity };
        let others = BTreeMap::from([("n2".to_owned(), format!("{server}0"))]);
        phalanx_security::kubeconfig_with(&render_kubeconfig(&config), "phalanx", &others).expect("changed")
    }

    #[test]
    fn clusters_with_the_same_names_stay_apart_and_their_servers_together() {
        let (one, other) = (phalanx("https://a:1"), phalanx("https://b:1"));
        let all = listed(&[&one, &other, &one]);
        let shown: Vec<_> = all.iter().map(|one| (&*one.name, &*one.server, one.aliases.join(","))).collect();
        let alias = || "phalanx@n2".to_owned();
        assert_eq!(shown, [("phalanx", "https://a:1", alias()), ("phalanx (f2)", "https://b:1", alias())]);
        let flags = all[1].flags(&Global::default());
        assert_eq!((flags.kubeconfig, flags.context.as_deref()), (Some("f2".into()), Some("phalanx")));
    }

    #[test]
    fn a_context_may_span_files_or_be_broken_and_the_current_one_comes_first() {
        let contexts = "
current-context: split
contexts:
- {name: broken, context: {cluster: missing}}
- {name: split, context: {cluster: c, user: eve}}
- {name: other-user, context: {cluster: c, user: bob}}";
        let rest = "clusters: [{name: c, cluster: {server: 'https://c:1'}}]\nusers: [{name: eve, user: {}}]";
        let all = listed(&[contexts, rest]);
        let shown: Vec<_> = all.iter().map(|one| (&*one.name, &*one.cluster, one.is_current)).collect();
        assert_eq!(
            shown,
            [("split", "https://c:1", true), ("broken", "", false), ("other-user", "https://c:1", false)]
        );
        assert_eq!(all[0].flags(&Global::default()).kubeconfig, None);
    }
}

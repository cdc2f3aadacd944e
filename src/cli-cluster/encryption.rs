//! `phalanx encryption`: what the cluster encrypts before it stores it, how far a change of keys is, and what is lost without a key.
//!
//! The servers do it by themselves, as `encryption.yaml` says. Must never remove anything unless it is told to.

use clap::Args;
use phalanx_cli_base::error::{print, println};
use phalanx_cli_base::{CliError, Global, text};
use phalanx_cluster::admin::status::unreadable;
use phalanx_cluster::admin::{self, AdminRequest};
use serde_json::Value;

use crate::token::servers;

/// Names that are shown of what cannot be read; of more it is said how many.
const NAMES_MAX: usize = 20;

/// Shows what the cluster encrypts before it stores it.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Run it where a server runs, with its --dir. Servers encrypt what encryption.yaml there names:
  resources: [secrets]
  keys:
  - file: /etc/phalanx/key       # openssl rand -base64 32

The first key encrypts, all of them open. To change keys, put the new one first in the file of each server, and take the old one out once \
this command shows the new one.

Examples:
  phalanx encryption               what is encrypted, with which key, and what is still to come
  phalanx encryption --forget      the key is lost: removes what nobody can read any more")]
pub struct EncryptionArgs {
    /// Remove for good what this server has no key for. Only when the key is lost: nothing brings it back
    #[arg(long)]
    pub forget: bool,
}

/// Runs the command.
pub async fn run(args: EncryptionArgs, global: &Global) -> Result<(), CliError> {
    let request = AdminRequest::Encryption { forget: args.forget };
    let told = admin::call_any(servers(global)?, &request).await.map_err(CliError::new)?;
    if global.json() { print(&format!("{told}\n")) } else { println(&shown(&told)) }
}

fn texts(list: &Value) -> Vec<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

fn some(names: &[&str]) -> String {
    let named = names.iter().take(NAMES_MAX).copied().collect::<Vec<_>>().join(", ");
    match names.len() {
        count if count > NAMES_MAX => format!("{named} and {} more", count - NAMES_MAX),
        _ => named,
    }
}

/// One line for each thing that there is to know.
fn shown(told: &Value) -> String {
    let (resources, without) = (texts(&told["prefixes"]), texts(&told["without"]));
    let (key, count) = (told["key"].as_str(), |name: &str| told[name].as_u64().unwrap_or_default());
    let (lacks, trouble) = (&told["lacksKey"], told["trouble"].as_str());
    let mut lines = Vec::new();
    if let Some(key) = lacks["id"].as_str() {
        lines.push(unreadable("this server", key, lacks["with"][0].as_str(), trouble));
    }
    lines.push(match key.filter(|_| !resources.is_empty()) {
        Some(key) => {
            let names: Vec<&str> = resources.iter().map(|prefix| resource(prefix)).collect();
            let objects = text::counted(count("encrypted"), "object");
            format!("Encrypted with the key {key}: {}; {objects}", names.join(", "))
        }
        None => "Nothing is encrypted; encryption.yaml in the directory of each server says what is to be".to_owned(),
    });
    if count("behind") > 0 {
        lines.push(format!("Still to be written anew: {}", text::counted(count("behind"), "object")));
    }
    if let Some(next) = told["next"].as_str() {
        lines.push(match without.is_empty() {
            true => format!("The key {next} is next, within seconds"),
            false => format!("The key {next} waits until it is the first one on {}, too", without.join(", ")),
        });
    }
    if let Some(why) = trouble.filter(|_| lacks.is_null()) {
        lines.push(format!("This server goes on as before: {why}"));
    }
    if let Some(key) = told["leaves"].as_str() {
        lines.push(format!(
            "This server has the key {key} in memory alone: bring it back, or put another one first on all servers, before this one ends"
        ));
    }
    for (key, of) in told["closed"].as_object().into_iter().flatten() {
        let of = some(&texts(of));
        lines.push(match told["holders"][key][0].as_str() {
            Some(holder) => format!("Give this server the key {key}, which {holder} has, to read {of}"),
            None => format!(
                "Give this server the key {key} to read {of}. Only if that key is lost for good: `phalanx encryption --forget` removes what it has encrypted"
            ),
        });
    }
    let removed = texts(&told["removed"]);
    if !removed.is_empty() {
        lines.push(format!("Removed: {}", some(&removed)));
    }
    lines.join("\n")
}

/// `/registry/apps/deployments/` as `apps/deployments`.
fn resource(prefix: &str) -> &str {
    match prefix.trim_start_matches("/registry/").trim_end_matches('/') {
        "" => "everything",
        name => name,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn who_lacks_the_key_hears_first_that_no_secret_can_be_read() {
        let told = |lacks: Value| {
            let trouble = "/c/encryption.yaml: /key: No such file";
            shown(&json!({"prefixes": ["/registry/secrets/"], "key": "aa", "lacksKey": lacks, "trouble": trouble}))
        };
        let without = told(json!({"id": "aa", "with": []}));
        let first = "Secrets cannot be read or written through this server until the key aa is there: \
                     /c/encryption.yaml: /key: No such file\nEncrypted with the key aa: secrets; ";
        assert!(without.starts_with(first) && !without.contains("goes on"), "{without}");
        assert!(told(Value::Null).ends_with("\nThis server goes on as before: /c/encryption.yaml: /key: No such file"));
    }

    #[test]
    fn people_are_told_what_is_encrypted_what_comes_next_and_what_is_lost() {
        assert!(shown(&json!({"prefixes": [], "key": null})).starts_with("Nothing is encrypted; "));
        let all = json!({"prefixes": ["/registry/secrets/", "/registry/example.com/widgets/"], "key": "aa", "next": null,
                         "without": [], "encrypted": 12, "behind": 0, "closed": {}, "removed": []});
        assert_eq!(shown(&all), "Encrypted with the key aa: secrets, example.com/widgets; 12 objects");
        let changing = json!({"prefixes": ["/registry/"], "key": "aa", "next": "bb", "without": ["n2"], "encrypted": 12,
                              "behind": 3, "closed": {"cc": ["secrets/default/one"], "dd": ["secrets/default/two"]},
                              "holders": {"cc": ["n3"], "dd": []}});
        let last = shown(&json!({"prefixes": ["/registry/"], "key": "aa", "encrypted": 1, "behind": 1}));
        assert!(last.contains("everything; 1 object\n") && last.ends_with("anew: 1 object"), "{last}");
        let shown = shown(&changing);
        let lines: Vec<&str> = shown.lines().collect();
        assert_eq!(
            lines[..3],
            [
                "Encrypted with the key aa: everything; 12 objects",
                "Still to be written anew: 3 objects",
                "The key bb waits until it is the first one on n2, too"
            ]
        );
        assert_eq!(lines[3], "Give this server the key cc, which n3 has, to read secrets/default/one");
        let (remedy, removal) = lines[4].split_once(". ").expect("two sentences");
        assert_eq!(remedy, "Give this server the key dd to read secrets/default/two");
        assert!(
            removal.starts_with("Only if that key is lost for good: ") && removal.contains("--forget"),
            "{removal}"
        );
    }
}

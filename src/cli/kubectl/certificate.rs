//! `phalanx certificate`: approves or denies CertificateSigningRequests.

use clap::{Args, Subcommand};
use jiff::Timestamp;
use phalanx_cli_base::client::{ApiClient, JSON, Payload};
use phalanx_cli_base::error::println;
use phalanx_cli_base::text::{self, list_at};
use phalanx_cli_base::{CliError, Global};
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources, select_each};
use crate::manifest::Filename;
use crate::outcome::{Outcomes, Trial};

const KIND: &str = "certificatesigningrequests";
/// Maximum number of attempts when an update conflicts.
const TRIES_MAX: usize = 5;

/// Arguments of `phalanx certificate`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx get csr
  phalanx certificate approve eve
  phalanx get csr eve -o jsonpath={.status.certificate}     Print the certificate in base64")]
pub struct CertificateArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: CertificateCommand,
}

/// The subcommands of `phalanx certificate`.
#[derive(Subcommand, Clone, Debug)]
pub enum CertificateCommand {
    /// Approve certificate signing requests
    Approve(Requests),
    /// Deny certificate signing requests
    Deny(Requests),
}

/// The requests to approve or deny.
#[derive(Args, Clone, Debug)]
pub struct Requests {
    /// Names of CertificateSigningRequests, with or without the prefix csr/
    #[arg(required_unless_present = "manifests", value_name = "NAME")]
    pub names: Vec<String>,

    #[command(flatten)]
    pub files: Filename,
}

/// Runs the command.
pub async fn run(args: CertificateArgs, global: &Global) -> Result<(), CliError> {
    let (requests, condition, done) = match &args.command {
        CertificateCommand::Approve(requests) => (requests, "Approved", "approved"),
        CertificateCommand::Deny(requests) => (requests, "Denied", "denied"),
    };
    let mut client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let mut words = Vec::new();
    if !requests.names.is_empty() {
        words.push(KIND.to_owned());
        words.extend(requests.names.iter().map(|name| name.rsplit('/').next().unwrap_or_default().to_owned()));
    }
    let targets = requests.files.targets(&words, &resources, &mut client, global)?;
    if let Some(other) = targets.iter().find(|target| target.resource.plural != KIND) {
        return Err(CliError::new(format!("{} are not certificate signing requests", other.resource.plural_group())));
    }
    let mut outcomes = Outcomes::new(Trial::default(), global.output());
    for found in select_each(&client, None, &targets, "", "", false).await? {
        let made = match found {
            Ok((resource, request)) => one(&client, &resource, request, condition).await,
            Err(error) => Err(error),
        };
        match made {
            Ok(whose) => println(&format!("{whose} {done}"))?,
            Err(error) => outcomes.failed(error)?,
        }
    }
    outcomes.end()
}

/// Approves or denies one request, and returns its display name.
async fn one(client: &ApiClient, resource: &Resource, mut request: Value, condition: &str) -> Result<String, CliError> {
    let path = resource.path_of(&request);
    let mut tries = 0;
    while let Some(decided) = decided(&request, condition, Timestamp::now()) {
        tries += 1;
        let payload = Payload { media_type: JSON, body: serde_json::to_vec(&decided)? };
        match client.request("PUT", &format!("{path}/approval"), JSON, payload).await {
            Err(CliError::Server { code: 409, .. }) if tries < TRIES_MAX => request = client.get(&path).await?,
            answer => {
                answer?;
                break;
            }
        }
    }
    Ok(resource.display(text::name(&request)))
}

/// Returns the request with the condition added, or `None` if it already has it.
fn decided(request: &Value, condition: &str, now: Timestamp) -> Option<Value> {
    let mut conditions = list_at(request, "/status/conditions").to_vec();
    if conditions.iter().any(|known| known["type"] == condition) {
        return None;
    }
    conditions.push(json!({
        "type": condition, "status": "True", "reason": format!("Phalanx{condition}"),
        "message": "This was decided with phalanx certificate.",
        "lastUpdateTime": now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
    }));
    let mut decided = request.clone();
    decided["status"]["conditions"] = conditions.into();
    Some(decided)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_csr_is_approved_or_denied_only_once() {
        let now: Timestamp = "2026-11-23T02:49:20.5Z".parse().expect("time");
        let request = json!({"metadata": {"name": "eve"}, "status": {}});
        let approved = decided(&request, "Approved", now).expect("not yet");
        assert_eq!(approved["status"]["conditions"][0]["lastUpdateTime"], "2026-11-23T02:49:20Z");
        assert_eq!(decided(&approved, "Approved", now), None);
        // It is the server that rejects conflicting conditions.
        assert_eq!(decided(&approved, "Denied", now).expect("sent")["status"]["conditions"][1]["type"], "Denied");
    }
}

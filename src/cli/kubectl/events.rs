//! `phalanx events`: lists events, oldest first.

use clap::Args;
use jiff::Timestamp;
use phalanx_cli_base::client::{ApiClient, BOOKMARKS, JSON};
use phalanx_cli_base::columns::Columns;
use phalanx_cli_base::error::{print, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global, Output};
use phalanx_sys::percent;
pub use phalanx_why::events::last_seen;
pub use phalanx_why::events::sort;
use serde_json::{Value, json};

use crate::discovery::Resources;

/// The valid event types.
const TYPES: [&str; 2] = ["Normal", "Warning"];

/// Arguments of `phalanx events`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx events -A -w
  phalanx events --for deploy/web
  phalanx events --types Warning")]
pub struct EventsArgs {
    /// List events across all namespaces
    #[arg(short = 'A', long)]
    pub all_namespaces: bool,

    /// List only the events of this object
    #[arg(long = "for", value_name = "TYPE/NAME")]
    pub about: Option<String>,

    /// List only these event types: Normal, Warning
    #[arg(long, value_name = "TYPE", value_delimiter = ',')]
    pub types: Vec<String>,

    /// After listing, watch for new events
    #[arg(short, long)]
    pub watch: bool,

    /// Do not print headers
    #[arg(long)]
    pub no_headers: bool,
}

/// Runs the command.
pub async fn run(args: EventsArgs, global: &Global) -> Result<(), CliError> {
    if args.types.iter().any(|wanted| TYPES.iter().all(|known| !known.eq_ignore_ascii_case(wanted))) {
        return Err(CliError::new(format!("valid --types are {}", TYPES.join(" or "))));
    }
    let progress = Progress::start("Querying the server");
    let client = ApiClient::connect(global).await?;
    let mut fields = String::new();
    if let Some(about) = &args.about {
        let targets = Resources::discover(&client).await?.targets(std::slice::from_ref(about))?;
        let target = &targets[0];
        let [name] = target.names.as_slice() else { return Err(CliError::new("--for takes TYPE/NAME")) };
        fields = format!("involvedObject.kind={},involvedObject.name={name}", target.resource.kind);
    }
    let base = match args.all_namespaces {
        true => "/api/v1/events".to_owned(),
        false => format!("/api/v1/namespaces/{}/events", percent::encode(&client.namespace)),
    };
    let all = format!("{base}{}", query(&[("fieldSelector", &fields)]));
    let list = client.get(&all).await?;
    drop(progress);
    let wanted = |e: &Value| {
        args.types.is_empty() || args.types.iter().any(|t| t.eq_ignore_ascii_case(text::str_at(e, "/type")))
    };
    let mut events: Vec<Value> = text::list_at(&list, "/items").iter().filter(|e| wanted(e)).cloned().collect();
    for event in &mut events {
        // List items have no `apiVersion` and `kind`, so add them.
        event["apiVersion"] = "v1".into();
        event["kind"] = "Event".into();
    }
    sort(&mut events);

    let form = global.output();
    if !matches!(form, Output::Text | Output::Wide) && !args.watch {
        let list = text::without_managed_fields(json!({"apiVersion": "v1", "kind": "List", "items": events}));
        return print(&match form {
            Output::Yaml => text::yaml(&list)?,
            Output::Name => events.iter().map(|event| format!("event/{}\n", text::name(event))).collect::<String>(),
            Output::Template(template) => template.render(&list, !args.no_headers)?,
            _ => text::json(&list)?,
        });
    }
    let mut header = vec!["LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE"];
    if args.all_namespaces {
        header.insert(0, "NAMESPACE");
    }
    let now = Timestamp::now();
    let rows: Vec<Vec<String>> = events.iter().map(|e| row(e, args.all_namespaces, now)).collect();
    let mut columns = Columns::default();
    columns.fit(&header);
    rows.iter().for_each(|r| columns.fit(r));
    if rows.is_empty() && !args.watch {
        match args.all_namespaces {
            true => warn("No events found."),
            false => warn(&format!("No events found in {} namespace.", client.namespace)),
        }
        return Ok(());
    }
    let mut text = if args.no_headers { String::new() } else { columns.line(&header) };
    text.extend(rows.iter().map(|r| columns.line(r)));
    print(&text)?;
    if !args.watch {
        return Ok(());
    }
    let version = text::str_at(&list, "/metadata/resourceVersion").to_owned();
    let emit = |event: &Value| {
        if !wanted(event) {
            return Ok(());
        }
        let row = row(event, args.all_namespaces, Timestamp::now());
        columns.fit(&row);
        print(&columns.line(&row))
    };
    follow(&client, &base, &fields, version, emit).await
}

/// Prints the events after this resource version, until `--request-timeout` elapses or the output is closed.
async fn follow(
    client: &ApiClient,
    events: &str,
    fields: &str,
    mut version: String,
    mut emit: impl FnMut(&Value) -> Result<(), CliError>,
) -> Result<(), CliError> {
    loop {
        let parameters = query(&[("watch", "1"), ("fieldSelector", fields), ("resourceVersion", &version), BOOKMARKS]);
        let is_too_old = match client.watch(&format!("{events}{parameters}"), JSON).await {
            Ok(mut watch) => loop {
                match watch.next().await {
                    Some(Ok((kind, event))) => {
                        version = text::str_at(&event, "/metadata/resourceVersion").to_owned();
                        if matches!(kind.as_str(), "ADDED" | "MODIFIED") {
                            emit(&event)?;
                        }
                    }
                    // The error may also arrive as a watch event.
                    Some(Err(CliError::Server { code: 410, .. })) => break true,
                    Some(Err(error)) => return Err(error),
                    None if watch.is_over() => return Ok(()),
                    None => break false,
                }
            },
            Err(CliError::Server { code: 410, .. }) => true,
            Err(error) => return Err(error),
        };
        if is_too_old {
            // List again to get the missed events.
            let list = client.get(&format!("{events}{}", query(&[("fieldSelector", fields)]))).await?;
            let since = text::list_at(&list, "/items").iter().filter(|event| is_newer(event, &version));
            let mut since: Vec<Value> = since.cloned().collect();
            sort(&mut since);
            since.iter().try_for_each(&mut emit)?;
            version = text::str_at(&list, "/metadata/resourceVersion").to_owned();
        }
    }
}

fn is_newer(event: &Value, version: &str) -> bool {
    let number = |version: &str| version.parse::<u64>().unwrap_or_default();
    number(text::str_at(event, "/metadata/resourceVersion")) > number(version)
}

/// `28s (x16 over 31s)`, or only the age.
pub fn seen(event: &Value, now: Timestamp) -> String {
    let last = text::age(&last_seen(event), now);
    let count = text::int_at(event, "/series/count").max(text::int_at(event, "/count"));
    if count > 1 {
        let first = ["/firstTimestamp", "/eventTime", "/metadata/creationTimestamp"]
            .iter()
            .find_map(|p| event.pointer(p).filter(|t| t.is_string()))
            .cloned()
            .unwrap_or_default();
        format!("{last} (x{count} over {})", text::age(&first, now))
    } else {
        last
    }
}

fn row(event: &Value, namespaces: bool, now: Timestamp) -> Vec<String> {
    let about = &event["involvedObject"];
    let mut row = vec![
        seen(event, now),
        text::str_at(event, "/type").to_owned(),
        text::str_at(event, "/reason").to_owned(),
        format!("{}/{}", text::str_at(about, "/kind"), text::str_at(about, "/name")),
        text::str_at(event, "/message").trim().replace('\n', "\\n"),
    ];
    if namespaces {
        row.insert(0, text::namespace(event).to_owned());
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_events_show_their_count_and_first_time() {
        let now: Timestamp = "2026-11-23T02:49:20Z".parse().expect("time");
        let event = json!({"count": 16, "firstTimestamp": "2026-11-23T02:48:49Z", "lastTimestamp": "2026-11-23T02:48:52Z",
            "type": "Normal", "reason": "R", "involvedObject": {"kind": "Pod", "name": "x"}, "message": "m\n"});
        assert_eq!(row(&event, false, now), ["28s (x16 over 31s)", "Normal", "R", "Pod/x", "m"]);
    }

    #[test]
    fn newer_events_are_detected_by_numeric_resource_version() {
        let of = |version: &str| json!({"metadata": {"resourceVersion": version}});
        assert!(is_newer(&of("10"), "9") && !is_newer(&of("9"), "9") && !is_newer(&of("9"), "10"));
    }

    #[tokio::test]
    async fn following_events_recovers_from_a_compacted_resource_version() {
        let event = json!({"metadata": {"name": "a", "resourceVersion": "5"}});
        let mut emitted = Vec::new();
        let emit = |event: &Value| {
            emitted.push(text::name(event).to_owned());
            Ok(())
        };
        let ended = follow(&crate::tests::compacted_server(event), "/api/v1/events", "", "3".to_owned(), emit).await;
        // The loop continues until the server starts failing.
        assert!(matches!(ended, Err(CliError::Server { code: 500, .. })), "{ended:?}");
        assert_eq!(emitted, ["a"]);
    }
}

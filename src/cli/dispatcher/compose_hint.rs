//! Answers `phalanx compose VERB` with the command that does the job.

use clap::error::ErrorKind;

const COMMANDS: [(&[&str], &str); 11] = [
    (&["up", "start", "create", "build"], "apply -f ."),
    (&["down", "stop", "rm", "kill"], "delete -f ."),
    (&["watch"], "apply -f . --mount-source"),
    (&["ps"], "get pods"),
    (&["logs"], "logs SERVICE"),
    (&["exec"], "exec -it SERVICE -- COMMAND"),
    (&["cp"], "cp SERVICE:PATH PATH"),
    (&["restart"], "rollout restart SERVICE"),
    (&["config"], "convert -f ."),
    (&["stats", "top"], "top pods"),
    (&["events"], "events"),
];

/// Returns the usage error for a verb that `compose` does not have.
pub fn error(verb: &str) -> clap::Error {
    let advice = match COMMANDS.iter().find(|(verbs, _)| verbs.contains(&verb)) {
        Some((_, command)) => format!("instead of 'compose {verb}', run `phalanx {command}`"),
        None => format!("there is no 'compose {verb}'; see `phalanx --help`"),
    };
    let note = match verb {
        "stop" | "rm" | "kill" => {
            ", which stops all services and keeps the volumes; to stop one, give it `scale: 0` and apply the file"
        }
        _ => "",
    };
    clap::Error::raw(ErrorKind::InvalidSubcommand, format!("the usual commands read Compose files: {advice}{note}\n"))
}

#[cfg(all(test, feature = "kubectl"))]
mod tests {
    use crate::cli::line;

    #[test]
    fn each_verb_gets_its_own_advice() {
        for (text, advice) in [
            ("phalanx compose stop", "`phalanx delete -f .`"),
            ("phalanx compose -f up exec db ps", "`phalanx exec -it SERVICE -- COMMAND`"),
            ("phalanx compose pause", "there is no 'compose pause'"),
        ] {
            let error = line::parse(text.split(' ').map(Into::into).collect()).expect_err(text);
            assert!(error.to_string().contains(advice), "{error}");
        }
    }

    #[test]
    fn flags_after_the_service_belong_to_the_command() {
        let text = "phalanx compose -f a.yaml run --rm -it -n shop web echo -n --help";
        let cli = line::parse(text.split(' ').map(Into::into).collect()).expect(text);

        assert_eq!(cli.global.namespace.as_deref(), Some("shop"));
        let parsed = format!("{:?}", cli.command);
        assert!(parsed.contains(r#"["web", "echo", "-n", "--help"]"#) && parsed.contains(r#"["a.yaml"]"#), "{parsed}");
    }
}

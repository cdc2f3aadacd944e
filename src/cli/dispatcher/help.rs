//! Lists the commands of `phalanx --help` in groups, because clap has only one heading for subcommands.

use clap::Command;

/// Every visible command under its heading, most useful first. Each group is also a page of `docs/cli/`.
pub const GROUPS: [(&str, &[&str]); 10] = [
    ("Getting started", &["demo", "up", "down", "status", "console", "watch"]),
    ("Basic commands", &["get", "describe", "apply", "create", "delete", "run", "expose", "edit", "explain"]),
    ("Deploying", &["rollout", "scale", "autoscale", "set", "image", "compose", "wait", "diff", "history", "rollback"]),
    (
        "Troubleshooting",
        &["why", "logs", "events", "top", "exec", "attach", "debug", "port-forward", "cp", "tree", "actors"],
    ),
    ("Setting up machines", &["cluster", "doctor", "install", "uninstall", "server", "agent", "token"]),
    ("Maintenance", &["cordon", "uncordon", "drain", "taint", "shutdown", "node", "volume"]),
    (
        "Backups and security",
        &["backup", "rehearse", "restore", "recover", "check", "auth", "certificate", "authority", "encryption"],
    ),
    ("Advanced commands", &["patch", "replace", "label", "annotate", "kustomize", "convert", "proxy"]),
    ("Faults and benchmarks", &["drill", "chaos", "simulate", "bench", "demo-server"]),
    (
        "Settings and information",
        &["kubeconfig", "config", "options", "completions", "cluster-info", "api-resources", "api-versions", "version"],
    ),
];

/// Makes the program's help list its commands by group.
pub fn grouped(program: Command) -> Command {
    let groups: String = GROUPS.iter().filter_map(|(heading, names)| render(&program, heading, names)).collect();
    let header = *program.get_styles().get_header();

    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n\
         {groups}Run `phalanx help COMMAND` for the flags and examples of a command.\n\n\
         {header}Global options:{header:#}\n{{options}}{{after-help}}"
    ))
}

/// Renders one group. Returns `None` if the enabled features include none of its commands.
fn render(program: &Command, heading: &'static str, names: &[&str]) -> Option<String> {
    let commands = names.iter().filter_map(|name| program.find_subcommand(name));
    let commands = commands.enumerate().map(|(position, command)| command.clone().display_order(position));
    let mut group = Command::new(heading)
        .subcommands(commands)
        .subcommand_help_heading(heading)
        .disable_help_flag(true)
        .disable_help_subcommand(true)
        .help_template("{all-args}");

    group.has_subcommands().then(|| format!("{}\n", group.render_help().ansi()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::line;

    fn grouped_names() -> impl Iterator<Item = &'static str> {
        GROUPS.iter().flat_map(|(_, names)| names.iter().copied())
    }

    fn help(line: &str) -> clap::Error {
        line::parse(line.split(' ').map(Into::into).collect()).expect_err("help")
    }

    #[test]
    fn every_visible_command_is_in_exactly_one_group() {
        for command in line::command().get_subcommands() {
            let groups = grouped_names().filter(|name| *name == command.get_name()).count();
            assert_eq!(groups, usize::from(!command.is_hide_set()), "the groups of {}", command.get_name());
        }
    }

    #[test]
    #[cfg(feature = "demo")]
    fn groups_name_only_existing_commands() {
        let program = line::command();
        for name in grouped_names() {
            assert!(program.find_subcommand(name).is_some(), "{name}");
        }
    }

    #[test]
    fn every_form_of_help_lists_the_groups() {
        let program = line::command();
        for (line, code) in [("phalanx --help", 0), ("phalanx -h", 0), ("phalanx help", 0), ("phalanx", 2)] {
            let help = help(line);
            assert_eq!(help.exit_code(), code, "{line}");

            let text = help.to_string();
            for part in ["\nGetting started:\n", "\nGlobal options:\n", "--dir <DIR>", "--version", "\nExamples:\n"] {
                assert!(text.contains(part), "{line} lacks {part:?}: {text}");
            }
            for name in grouped_names().filter(|name| program.find_subcommand(name).is_some()) {
                assert!(text.contains(&format!("\n  {name} ")), "{line} lacks {name}: {text}");
            }
            assert!(!text.contains("\nCommands:") && !text.contains("--request-timeout"), "{line}: {text}");
        }
    }

    #[test]
    fn a_group_keeps_its_order_and_omits_missing_commands() {
        let program = Command::new("p").subcommands([Command::new("first"), Command::new("second")]);
        let text = render(&program, "Group", &["second", "missing", "first"]).expect("two commands");
        assert!(text.find("second") < text.find("first") && !text.contains("missing"), "{text}");
        assert_eq!(render(&program, "Group", &["missing"]), None);
    }

    #[test]
    fn subcommands_keep_their_help_and_typos_get_a_suggestion() {
        for line in ["phalanx token --help", "phalanx help token", "phalanx token"] {
            let text = help(line).to_string();
            assert!(text.contains("\nCommands:\n") && !text.contains("Getting started"), "{line}: {text}");
        }
        assert!(help("phalanx statsu").to_string().contains("'status'"));
    }
}

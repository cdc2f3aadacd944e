//! Runs another `phalanx` command for the same cluster and user. The console and `watch` act this way, so they can do
//! no more than the commands can.

use std::io;
use std::process::Command;

use crate::Global;

/// Builds the invocation of `phalanx` with these arguments.
///
/// # Errors
/// The path of the current executable is unknown.
pub fn call<S: AsRef<std::ffi::OsStr>>(words: &[S], global: &Global) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    if let Some(dir) = &global.dir {
        command.arg("--dir").arg(dir);
    }
    if let Some(file) = &global.kubeconfig {
        command.arg("--kubeconfig").arg(file);
    }
    if let Some(context) = &global.context {
        command.arg("--context").arg(context);
    }
    if let Some(user) = &global.impersonate {
        command.arg("--as").arg(user);
    }
    for group in &global.impersonate_groups {
        command.arg("--as-group").arg(group);
    }
    command.args(global.reach.words()).args(words);
    Ok(command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_self_invocation_inherits_the_cluster_and_user_flags() {
        let (kubeconfig, context, impersonate) = (Some("/k".into()), Some("c".into()), Some("jane".into()));
        let global = Global { kubeconfig, context, impersonate, ..Global::default() };
        let command = call(&["get", "pods"], &global).expect("a command");
        let words: Vec<_> = command.get_args().map(|word| word.to_string_lossy()).collect();
        assert_eq!(words, ["--kubeconfig", "/k", "--context", "c", "--as", "jane", "get", "pods"]);
    }
}

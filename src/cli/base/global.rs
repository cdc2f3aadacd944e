//! The global flags, which select the cluster, the user and the output format.
//!
//! **Directory**, in order of precedence: `--dir`; `$PHALANX_DIR`; the cluster or node directory that contains the
//! selected kubeconfig; `.phalanx` in the current directory, if it exists; `~/.phalanx/default`, if it exists; for
//! root, the directory of the installed node; `~/.phalanx/default`. Commands that create something skip some of these:
//! see [`Global::directory_of_up`] and [`Global::directory_of_member`].
//!
//! **Kubeconfig**, in order of precedence: `--kubeconfig`; `kubeconfig` in `--dir`; the files in `$KUBECONFIG`, merged;
//! `kubeconfig` in the directory above, as written by `phalanx up`.
//!
//! [`Global::select`] decides between the two.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use clap::builder::{EnumValueParser, NonEmptyStringValueParser, PossibleValue, TypedValueParser};
use clap::error::{ContextKind, ContextValue};
use clap::{Args, ValueEnum};
use phalanx_local::installed;
use phalanx_local::layout::{ClusterDir, NodeDir};

use crate::reach::Reach;
use crate::selection::Target;
use crate::template::{FORMATS, Template};

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Output {
    /// Human-readable text.
    #[default]
    Text,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// Text with additional columns.
    Wide,
    /// Only kind/name, one per line.
    Name,
    /// A template: `jsonpath=...`, `custom-columns=...` or `go-template=...`.
    #[value(skip)]
    Template(Template),
}

/// Parses the value of `-o`: a format name or a template.
#[derive(Clone, Copy, Debug)]
struct OutputParser;

impl TypedValueParser for OutputParser {
    type Value = Output;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Output, clap::Error> {
        match value.to_str().and_then(Template::of) {
            Some(template) => Ok(Output::Template(template)),
            None => EnumValueParser::<Output>::new().parse_ref(command, arg, value).map_err(|mut error| {
                let words = self.possible_values().into_iter().flatten().map(|word| word.get_name().to_owned());
                let all = words.chain(FORMATS.map(str::to_owned)).collect();
                error.insert(ContextKind::ValidValue, ContextValue::Strings(all));
                error
            }),
        }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(Output::value_variants().iter().filter_map(ValueEnum::to_possible_value)))
    }
}

/// The flags that every command accepts.
#[derive(Args, Clone, Debug, Default)]
pub struct Global {
    /// Cluster directory [env: PHALANX_DIR] [default: the one that contains $KUBECONFIG, else ./.phalanx if it exists,
    /// else ~/.phalanx/default if it exists, else the installed node's]
    #[arg(long, global = true, value_name = "DIR", help_heading = "Global options")]
    pub dir: Option<PathBuf>,

    /// Output format [default: text]; also jsonpath=TEMPLATE, custom-columns=SPEC, go-template=TEMPLATE
    #[arg(short, long, global = true, value_parser = OutputParser, hide_possible_values = false, help_heading = "Global options")]
    pub output: Option<Output>,

    /// Path to the kubeconfig file [default: DIR/kubeconfig with --dir, else $KUBECONFIG, else DIR/kubeconfig]
    #[arg(long, global = true, value_name = "FILE", help_heading = "Global options")]
    pub kubeconfig: Option<PathBuf>,

    /// Kubeconfig context to use [default: the current context]
    #[arg(long, global = true, value_name = "NAME", help_heading = "Global options")]
    pub context: Option<String>,

    /// Namespace to operate in [default: the context's namespace]
    #[arg(short, long, global = true, value_name = "NAME", value_parser = NonEmptyStringValueParser::new(), help_heading = "Global options")]
    pub namespace: Option<String>,

    /// User to impersonate, such as system:serviceaccount:shop:robot
    #[arg(long = "as", global = true, value_name = "USER", help_heading = "Global options")]
    pub impersonate: Option<String>,

    /// Group to impersonate; requires --as; can be repeated
    #[arg(long = "as-group", global = true, value_name = "GROUP", help_heading = "Global options")]
    pub impersonate_groups: Vec<String>,

    /// Log more; repeat for debug logs. PHALANX_LOG (such as `info,phalanx_store=debug`) sets an exact filter
    #[arg(short, long, global = true, action = clap::ArgAction::Count, help_heading = "Global options")]
    pub verbose: u8,

    /// kubectl's connection flags.
    #[arg(skip)]
    pub reach: Reach,
}

impl Global {
    /// Returns the output format.
    pub fn output(&self) -> Output {
        self.output.unwrap_or_default()
    }

    /// Returns whether the output format is JSON.
    pub fn json(&self) -> bool {
        self.output() == Output::Json
    }

    /// The directory of the cluster.
    pub fn directory(&self) -> PathBuf {
        let chosen = self.directory_without_installed();
        let is_named = self.dir.is_some() || variable("PHALANX_DIR").is_some();
        if is_named || chosen.exists() { chosen } else { installed::directory().unwrap_or(chosen) }
    }

    /// Like [`Self::directory`], but does not default to that of the installed node.
    pub fn directory_without_installed(&self) -> PathBuf {
        self.directory_or(self.around_kubeconfig())
    }

    /// Returns the directory for `up`. The kubeconfig's directory is used only if it holds a cluster created by `up`.
    pub fn directory_of_up(&self) -> PathBuf {
        self.directory_or(self.around_kubeconfig().filter(|dir| ClusterDir(dir.clone()).cluster_file().exists()))
    }

    /// Returns the directory for starting or creating a node. The kubeconfig's directory is ignored: a new node does
    /// not belong there.
    pub fn directory_of_member(&self) -> PathBuf {
        self.directory_or(None)
    }

    fn directory_or(&self, around_kubeconfig: Option<PathBuf>) -> PathBuf {
        choose_directory(
            self.dir.clone(),
            variable("PHALANX_DIR"),
            around_kubeconfig,
            has_own(Path::new(".phalanx"), std::env::home_dir().as_deref()),
            std::env::home_dir(),
        )
    }

    fn around_kubeconfig(&self) -> Option<PathBuf> {
        match &self.kubeconfig {
            Some(file) => around(std::slice::from_ref(file)),
            None => around(&listed(&std::env::var_os("KUBECONFIG").unwrap_or_default())),
        }
    }

    /// Returns the flag or variable that selects the kubeconfig, for messages.
    pub fn namer(&self) -> &'static str {
        if self.kubeconfig.is_some() { "--kubeconfig" } else { "$KUBECONFIG" }
    }

    /// Returns whether a flag selects another cluster than the directory's, or credentials from outside of it.
    pub fn names_another(&self) -> bool {
        let is_named = self.kubeconfig.is_some() || self.context.is_some() || self.reach.names_server();
        is_named
            && self.select().is_ok_and(|selection| {
                let is_inside = around(&selection.kubeconfigs).is_some_and(|dir| is_same(&dir, &selection.dir));
                selection.target == Target::Elsewhere || !is_inside
            })
    }

    /// Returns the kubeconfig files in order of precedence, whether or not they exist. The list is never empty.
    pub fn kubeconfigs(&self) -> Vec<PathBuf> {
        if let Some(file) = &self.kubeconfig {
            return vec![file.clone()];
        }
        if let Some(dir) = &self.dir {
            return vec![dir.join("kubeconfig")];
        }
        let listed = listed(&std::env::var_os("KUBECONFIG").unwrap_or_default());
        if listed.is_empty() { vec![self.directory().join("kubeconfig")] } else { listed }
    }

    /// Returns the kubeconfig file that new entries are written to.
    pub fn kubeconfig(&self) -> PathBuf {
        takes_new(self.kubeconfigs(), |file| file.exists())
    }
}

pub(crate) fn variable(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

pub(crate) fn is_same(one: &Path, other: &Path) -> bool {
    one.canonicalize().ok() == other.canonicalize().ok()
}

fn listed(list: &OsStr) -> Vec<PathBuf> {
    std::env::split_paths(list).filter(|file| !file.as_os_str().is_empty()).collect()
}

/// kubectl's rule: the first that exists, else the last.
fn takes_new(mut files: Vec<PathBuf>, exists: impl Fn(&Path) -> bool) -> PathBuf {
    let first = files.iter().position(|file| exists(file));
    files.swap_remove(first.unwrap_or(files.len() - 1))
}

/// Returns whether `here` is the directory of one cluster. `~/.phalanx` holds several, such as `default`, unless it
/// contains a cluster itself.
fn has_own(here: &Path, home: Option<&Path>) -> bool {
    let is_of_home = || home.is_some_and(|home| home.join(".phalanx").canonicalize().ok() == here.canonicalize().ok());
    here.is_dir() && (ClusterDir(here.to_path_buf()).cluster_file().exists() || !is_of_home())
}

/// Returns the cluster or node directory that contains the kubeconfig, if exactly one file is given.
pub(crate) fn around(files: &[PathBuf]) -> Option<PathBuf> {
    let [file] = files else { return None };
    let dir = file.parent().map(|dir| if dir.as_os_str().is_empty() { Path::new(".") } else { dir })?;
    let known = [ClusterDir(dir.into()).cluster_file(), NodeDir(dir.into()).node_file()];
    known.iter().any(|file| file.exists()).then(|| dir.to_owned())
}

fn choose_directory(
    flag: Option<PathBuf>,
    env: Option<PathBuf>,
    around_kubeconfig: Option<PathBuf>,
    here: bool,
    home: Option<PathBuf>,
) -> PathBuf {
    if let Some(dir) = flag.or(env).or(around_kubeconfig) {
        return dir;
    }
    match home {
        Some(home) if !here => home.join(".phalanx").join("default"),
        _ => PathBuf::from(".phalanx"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_output_format_lists_all_valid_formats() {
        let command = Global::augment_args(clap::Command::new("phalanx"));
        let said = command.try_get_matches_from(["phalanx", "-o", "jason"]).expect_err("no format").to_string();
        for format in ["yaml", "wide", "name"].into_iter().chain(FORMATS) {
            assert!(said.contains(format), "{format}: {said}");
        }
        assert!(FORMATS.iter().all(|format| Template::of(&format!("{format}=x")).is_some()));
    }

    #[test]
    fn directory_precedence_is_flag_then_env_then_kubeconfig_then_nearest() {
        let p = |s: &str| Some(PathBuf::from(s));
        assert_eq!(choose_directory(p("/f"), p("/e"), p("/k"), true, p("/h")), PathBuf::from("/f"));
        assert_eq!(choose_directory(None, p("/e"), p("/k"), true, p("/h")), PathBuf::from("/e"));
        assert_eq!(choose_directory(None, None, p("/k"), true, p("/h")), PathBuf::from("/k"));
        assert_eq!(choose_directory(None, None, None, true, p("/h")), PathBuf::from(".phalanx"));
        assert_eq!(choose_directory(None, None, None, false, p("/h")), PathBuf::from("/h/.phalanx/default"));
        assert_eq!(choose_directory(None, None, None, false, None), PathBuf::from(".phalanx"));
    }

    #[test]
    fn only_a_single_kubeconfig_in_a_cluster_or_member_directory_implies_that_directory() {
        let place = tempfile::tempdir().expect("a directory");
        let [cluster, member, other] = ["c", "m", "o"].map(|name| place.path().join(name));
        for (dir, file) in [(&cluster, "cluster.json"), (&member, "node.json"), (&other, "kubeconfig")] {
            std::fs::create_dir(dir).expect("made");
            std::fs::write(dir.join(file), "{}").expect("written");
        }
        let file = |dir: &Path| dir.join("kubeconfig");
        assert_eq!(around(&[file(&cluster)]), Some(cluster.clone()));
        assert_eq!(around(&[file(&member)]), Some(member.clone()));
        assert_eq!(around(&[file(&other)]), None, "people keep theirs anywhere");
        assert_eq!(around(&[file(&cluster), file(&member)]), None, "as one they are of no cluster");
        assert_eq!(around(&[]), None);

        let named = |dir: &Path| Global { kubeconfig: Some(file(dir)), ..Global::default() };
        assert_eq!(named(&cluster).directory_of_up(), named(&cluster).directory());
        assert_ne!(named(&cluster).directory_of_member(), cluster);
        assert_ne!(named(&member).directory_of_up(), member);
    }

    #[test]
    fn a_kubeconfig_flag_outside_the_directory_selects_another_cluster() {
        let place = tempfile::tempdir().expect("a directory");
        let dir = place.path().to_owned();
        std::fs::write(dir.join("cluster.json"), "{}").expect("written");
        let names_another = |kubeconfig: Option<PathBuf>, context: Option<&str>| {
            let (dir, context) = (Some(dir.clone()), context.map(str::to_owned));
            Global { dir, kubeconfig, context, ..Global::default() }.names_another()
        };
        assert!(!names_another(None, None) && !names_another(None, Some("phalanx@n2")));
        assert!(!names_another(Some(dir.join("kubeconfig")), None));
        assert!(names_another(Some("/elsewhere/kubeconfig".into()), None));
    }

    #[test]
    fn the_default_cluster_is_found_from_the_home_directory() {
        let (home, project) = (tempfile::tempdir().expect("a home"), tempfile::tempdir().expect("a project"));
        let [own, other] = [&home, &project].map(|dir| dir.path().join(".phalanx"));
        assert!(!has_own(&own, Some(home.path())), "nothing is there");
        std::fs::create_dir_all(own.join("default")).expect("made");
        std::fs::create_dir(&other).expect("made");
        assert!(!has_own(&own, Some(home.path())) && has_own(&other, Some(home.path())) && has_own(&own, None));
        std::fs::write(own.join("cluster.json"), "{}").expect("written");
        assert!(has_own(&own, Some(home.path())), "a cluster lies in it");
    }

    #[test]
    fn an_explicit_directory_beats_the_environment_for_the_kubeconfig() {
        let global = Global { dir: Some("/d".into()), ..Global::default() };
        assert_eq!(global.kubeconfig(), PathBuf::from("/d/kubeconfig"));
        let global = Global { dir: Some("/d".into()), kubeconfig: Some("/k".into()), ..Global::default() };
        assert_eq!(global.kubeconfig(), PathBuf::from("/k"));
    }

    #[test]
    fn new_entries_go_to_the_first_existing_kubeconfig_or_else_the_last() {
        let files = listed(OsStr::new("a::b:c"));
        assert_eq!(files, ["a", "b", "c"].map(PathBuf::from));
        assert_eq!(takes_new(files.clone(), |file| file != Path::new("a")), PathBuf::from("b"));
        assert_eq!(takes_new(files, |_| false), PathBuf::from("c"));
        assert_eq!(listed(OsStr::new("")), Vec::<PathBuf>::new());
    }
}

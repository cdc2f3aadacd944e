//! The pages of the console: plain HTML, CSS and JavaScript modules without a framework. `build.rs` packs them as they lie here, and all
//! modules once more, as one: `all.js` (`join.rs`). That is what browsers ask for.
//!
//! ```text
//!   index.html, style.css, icon.svg
//!   load.js        the first script: asks for `all.js` until it has come
//!   main.js        which page is shown, who asks, the menu; `main` begins here
//!     ├── wall.js         machines and their pods, faults on purpose; crowd.js: the pods of one machine; deaths.js: the stopwatch and all deaths;
//!     │                   past.js: those before it was opened; mesh.js: links; probe.js: requests to a Service; rows.js: where many machines
//!     │                   stand; frames.js: what has changed is drawn once a frame
//!     ├── lists.js        kinds, and the objects of one
//!     ├── object.js       one object: what there is to say and do; rollout.js, logs.js, exec.js, edit.js, versions.js and tasks.js: parts of that
//!     │                   screen.js: a terminal; terminal.js: its cells, and keys.js: what keys say, both pure
//!     ├── apply.js        manifests that are applied
//!     ├── tree.js         the supervision tree
//!     └── usage.js        what a machine used within the last hour, a pod uses now, and its processes
//!   live.js        a list that follows the cluster; cells.js: what its columns say
//!   api.js         requests and streams, with the caller's token
//!   dom.js         elements, whose text is always text
//!   stopwatch.js, diff.js, yaml.js   pure
//!   core_test.mjs, terminal_test.mjs by `node`: the pure modules
//!   pages_test.mjs                   the same for all pages, against a cluster that answers from a table; `tests/console/` tries them in a browser
//! ```
//! They speak the API that everybody has, with a token in a header: no cookie, so no other site can use what the user may. The gateway serves them at
//! `/console/`, `phalanx console` does so on the user's own machine, with his rights.
//!
//! Pages must never hold anything of a cluster, since anybody may load them; must load nothing from elsewhere; and must never make markup of text.
#![forbid(unsafe_code)]

mod join;

use std::io::Read;

use flate2::bufread::GzDecoder;

pub use self::join::read;

/// Where they are served.
pub const PATH: &str = "/console/";

/// Headers of each answer with a page, by their names in lower case. The policy also forbids to make markup of text, where browsers know how. So it
/// forbids workers, whose address would be such a text: pages do their work in parts that are shorter than a frame.
pub const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    // A newer program has newer pages.
    ("cache-control", "no-cache"),
];

/// One file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Page {
    /// Its name in this folder.
    pub name: &'static str,
    /// What is in it, as gzip: the program has no other copy.
    pub packed: &'static [u8],
}

/// All that `build.rs` names, the first one first.
pub const PAGES: &[Page] = include!(concat!(env!("OUT_DIR"), "/pages.rs"));

impl Page {
    /// What is in it, for who does not read gzip.
    pub fn text(&self) -> String {
        let mut text = String::new();
        GzDecoder::new(self.packed).read_to_string(&mut text).expect("invariant: the build has packed it");
        text
    }

    /// Its `Content-Type`.
    pub fn media_type(&self) -> &'static str {
        match self.name.rsplit_once('.') {
            Some((_, "html")) => "text/html; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            Some((_, "svg")) => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        }
    }
}

/// The page at a path; `None` where there is none.
pub fn page(path: &str) -> Option<&'static Page> {
    let name = match path.strip_prefix(PATH) {
        Some("") => PAGES[0].name,
        Some(name) => name,
        None if path == PATH.trim_end_matches('/') => PAGES[0].name,
        None => return None,
    };
    PAGES.iter().find(|page| page.name == name)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::Path;
    use std::process::Command;

    use super::*;

    #[test]
    fn pages_are_found_by_their_paths_and_nothing_else_is() {
        let name = |path| page(path).map(|page| page.name);
        assert_eq!(
            (name("/console"), name("/console/"), name("/console/main.js")),
            (Some("index.html"), Some("index.html"), Some("main.js"))
        );
        for path in ["/", "/consolex", "/console/mod.rs", "/console/../main.js", "/console//main.js", "/api"] {
            assert_eq!(name(path), None, "{path}");
        }
        assert_eq!(page("/console/icon.svg").map(Page::media_type), Some("image/svg+xml"));
    }

    #[test]
    fn pages_are_embedded_as_they_lie_here_and_without_a_time() {
        for page in PAGES {
            let text = read(Path::new(env!("CARGO_MANIFEST_DIR")), page.name).expect("the page");
            assert!(page.text() == text, "{}", page.name);
            // RFC 1952: when the file was changed.
            assert_eq!(page.packed[4..8], [0; 4], "{}", page.name);
        }
    }

    /// Where networks come and go, some of many requests are aborted.
    #[test]
    fn one_script_asks_for_all_modules_in_one_answer() {
        assert_eq!(PAGES[0].text().matches("<script").count(), 1);
        let all = page("/console/all.js").expect("the page").text();
        let modules = PAGES.iter().map(|page| page.name).filter(|name| name.ends_with(".js"));
        for name in modules.filter(|name| !["all.js", "load.js"].contains(name)) {
            assert_eq!(all.matches(&format!("// {name}\nconst $")).count(), 1, "{name}");
        }
        let unread = all.lines().find(|line| line.starts_with("import ") || line.starts_with("export "));
        assert_eq!(unread, None, "`join.rs` knows no such lines");
    }

    #[test]
    fn whatever_a_page_names_is_embedded() {
        let mut count = 0;
        for page in PAGES {
            let text = page.text();
            // `from "./x.js"` in modules, `"/console/x.css"` in the first page.
            let named = text.split('"').filter_map(|word| word.strip_prefix("./").or(word.strip_prefix(PATH)));
            for name in named.filter(|name| name.contains('.')) {
                assert!(PAGES.iter().any(|page| page.name == name), "{} names {name}", page.name);
                count += 1;
            }
        }
        assert!(count > PAGES.len(), "{count}");
    }

    #[test]
    fn text_never_becomes_markup_and_nothing_comes_from_elsewhere() {
        let forbidden = [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "DOMParser",
            "eval(",
            "new Function",
            "srcdoc",
            "document.cookie",
        ];
        for page in PAGES {
            let text = page.text();
            for word in forbidden {
                assert!(!text.contains(word), "{} has {word}", page.name);
            }
            // The name of SVG's namespace is no address that anybody asks.
            let text = text.replace("http://www.w3.org/2000/svg", "");
            for scheme in ["http://", "https://", "//cdn"] {
                assert!(!text.contains(scheme), "{} names {scheme}", page.name);
            }
        }
        let html = PAGES[0].text();
        for inline in ["<script>", "<style", " style=", "onload=", "onclick=", "onerror="] {
            assert!(!html.contains(inline), "the policy forbids {inline}");
        }
    }

    /// The modules' own tests, where the machine can run them. Those of the pages get all modules in one, as browsers do.
    #[test]
    fn the_modules_do_what_their_tests_say() {
        let all = Path::new(env!("OUT_DIR")).join("all.mjs");
        fs::write(&all, page("/console/all.js").expect("the page").text()).expect("room for it");
        for test in ["core_test.mjs", "terminal_test.mjs", "pages_test.mjs"] {
            let mut node = Command::new("node");
            node.arg(test).arg(&all).current_dir(env!("CARGO_MANIFEST_DIR"));
            let Ok(output) = node.output() else {
                let required = std::env::var_os("PHALANX_REQUIRE_ALL").is_some_and(|all| all == "1");
                assert!(!required, "node is not on the PATH");
                return eprintln!("SKIPPED: this machine has no node");
            };
            assert!(output.status.success(), "{test}: {}", String::from_utf8_lossy(&output.stderr));
        }
    }
}

//! The web console: plain HTML, CSS and JavaScript modules, without a framework. `build.rs` embeds each file, and also
//! a bundle of all modules, `all.js` (see `join.rs`), which is what browsers load.
//!
//! ```text
//!   index.html, style.css, tree.css, terminal.css, icon.svg
//!   load.js        bootstrap: loads `all.js`, with retries
//!   main.js        entry point: routing, sign-in, the menu; namespaces.js: its selector
//!     ├── clusters.js     the overview of several clusters, and the switcher
//!     ├── wall.js         machines, their pods, and fault injection
//!     │                   pod_grid.js: one machine's pods; failures.js: the stopwatch and failure list;
//!     │                   failure_history.js: earlier failures; mesh.js: links; probe.js: requests to a Service;
//!     │                   rows.js: layout for many machines; frames.js: draws changes once a frame
//!     ├── lists.js        kinds, and the objects of one kind
//!     ├── object.js       one object; subject.js: its current version; actions.js: its buttons; drain.js
//!     │                   its cards: rollout.js, related.js, logs.js with log_cursor.js, exec.js, edit.js, versions.js
//!     │                   screen.js: the terminal; xterm.js: loads its library from vendor/; backlog.js: its queue
//!     │                   details.js: cards for Ingresses, claims and Secrets; routes.js: an Ingress's URLs
//!     ├── search.js       finds objects of any kind; catalog.js: reads and matches their names
//!     ├── apply.js        applies manifests
//!     ├── tree.js         the supervision tree; shards.js: the actors of embedding programs
//!     │                   tree_layout.js: folds it; tree_drawing.js: draws it; tree_table.js: lists it;
//!     │                   tree_replay.js: replays its supervisors' decisions
//!     └── usage.js        resource usage of nodes and pods, and their processes
//!   live.js        list and watch; cells.js: interprets table columns
//!   slot.js        says that something is not permitted, or not current
//!   api.js         requests and streams, with the user's token; tunnel.js: requests to one of several clusters
//!   armed.js       the "Break things" switch
//!   dom.js         creates elements, never parsing text as markup
//!   stopwatch.js   times a recovery; pure
//!   core_test.mjs, terminal_test.mjs, tree_test.mjs   `node` tests of the pure modules
//!   pages_test.mjs                   `node` tests of all pages against a mock cluster;
//!                                    `tests/cluster/pods/console/` tests them in a browser
//! ```
//! The pages decide nothing that a command decides: for apply, edits, rollouts and drains, they call
//! `phalanx-operations`. Otherwise they use the ordinary API, with a token in a header. There is no cookie, so other sites cannot act with the
//! user's permissions. The gateway serves the pages at `/console/`. `phalanx console` serves them on the user's
//! machine, with the user's credentials.
//!
//! The pages must never contain cluster data, because they are served without authentication. They must load nothing
//! from other origins, and must never parse text as markup.
#![forbid(unsafe_code)]

mod join;

use std::io::Read;

use flate2::bufread::GzDecoder;

pub use self::join::read;

/// The URL path at which the pages are served.
pub const PATH: &str = "/console/";

/// The response headers for every page, with lowercase names. The content security policy requires Trusted Types, so
/// supporting browsers refuse to parse strings as markup. That also rules out web workers, whose URL would be such a
/// string, so the pages split their work into steps shorter than a frame.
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
    // An upgrade changes the pages.
    ("cache-control", "no-cache"),
];

/// One embedded file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Page {
    /// The file name.
    pub name: &'static str,
    /// The gzip-compressed content. The binary has no uncompressed copy.
    pub packed: &'static [u8],
}

/// All embedded files, with the entry page first.
pub const PAGES: &[Page] = include!(concat!(env!("OUT_DIR"), "/pages.rs"));

impl Page {
    /// The decompressed content, for clients that do not accept gzip.
    pub fn text(&self) -> String {
        let mut text = String::new();
        GzDecoder::new(self.packed).read_to_string(&mut text).expect("invariant: `build.rs` wrote valid gzip");
        text
    }

    /// The `Content-Type`.
    pub fn media_type(&self) -> &'static str {
        match self.name.rsplit_once('.') {
            Some((_, "html")) => "text/html; charset=utf-8",
            Some((_, "css")) => "text/css; charset=utf-8",
            Some((_, "svg")) => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        }
    }
}

/// Returns the page at a URL path, if there is one.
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

    use phalanx_test_support::skip;

    use super::*;

    /// The pages that this project wrote. The content security policy confines the others.
    fn own_pages() -> impl Iterator<Item = &'static Page> {
        PAGES.iter().filter(|page| !join::VENDORED.contains(&page.name))
    }

    #[test]
    fn pages_are_found_by_their_paths_and_nothing_else_is() {
        let name = |path| page(path).map(|page| page.name);
        assert_eq!(
            (name("/console"), name("/console/"), name("/console/main.js")),
            (Some("index.html"), Some("index.html"), Some("main.js"))
        );
        assert_eq!(name("/console/pages_test.mjs"), None);
        assert_eq!(page("/console/xterm.mjs").map(Page::media_type), Some("text/javascript; charset=utf-8"));
        for path in ["/", "/consolex", "/console/mod.rs", "/console/../main.js", "/console//main.js", "/api"] {
            assert_eq!(name(path), None, "{path}");
        }
        assert_eq!(page("/console/icon.svg").map(Page::media_type), Some("image/svg+xml"));
    }

    #[test]
    fn embedded_pages_match_the_source_files_and_have_no_timestamp() {
        for page in PAGES {
            let text = read(Path::new(env!("CARGO_MANIFEST_DIR")), page.name).expect("the page");
            assert!(page.text() == text, "{}", page.name);
            // RFC 1952: the modification time.
            assert_eq!(page.packed[4..8], [0; 4], "{}", page.name);
        }
    }

    /// Each additional request could be aborted by a network change.
    #[test]
    fn one_script_loads_all_modules_in_one_response() {
        assert_eq!(PAGES[0].text().matches("<script").count(), 1);
        let all = page("/console/all.js").expect("the page").text();
        let modules = PAGES.iter().map(|page| page.name).filter(|name| name.ends_with(".js"));
        for name in modules.filter(|name| !["all.js", "load.js"].contains(name)) {
            assert_eq!(all.matches(&format!("// {name}\nconst $")).count(), 1, "{name}");
        }
        let unread = all.lines().find(|line| line.starts_with("import ") || line.starts_with("export "));
        assert_eq!(unread, None, "`join.rs` cannot bundle this line");
    }

    #[test]
    fn every_asset_a_page_references_is_embedded() {
        let mut count = 0;
        for page in own_pages() {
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
    fn text_is_never_rendered_as_markup_and_no_external_resource_is_loaded() {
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
        for page in own_pages() {
            let text = page.text();
            for word in forbidden {
                assert!(!text.contains(word), "{} has {word}", page.name);
            }
            // The SVG namespace is an identifier and is never fetched.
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

    /// Runs the JavaScript tests if node is installed. The page tests load the bundle, as browsers do.
    #[test]
    fn the_javascript_module_tests_pass() {
        let all = Path::new(env!("OUT_DIR")).join("all.mjs");
        fs::write(&all, page("/console/all.js").expect("the page").text()).expect("written");
        for test in ["core_test.mjs", "terminal_test.mjs", "tree_test.mjs", "pages_test.mjs"] {
            let mut node = Command::new("node");
            node.arg(test).arg(&all).current_dir(env!("CARGO_MANIFEST_DIR"));
            let Ok(output) = node.output() else {
                return skip("node on the PATH");
            };
            assert!(output.status.success(), "{test}: {}", String::from_utf8_lossy(&output.stderr));
        }
    }
}

//! Reads the console's files from a directory, and bundles all modules into `all.js`, because every extra request is
//! one that a browser may abort. Used by `build.rs`, and at run time by `phalanx console --assets`.
//!
//! Must never need a parser: modules import with single lines like `import { a, b } from "./x.js";`, and export at the
//! declaration.

use std::fs;
use std::io;
use std::path::Path;

/// The name of the bundle. It does not exist on disk.
pub const ALL: &str = "all.js";
/// The entry module.
const MAIN: &str = "main.js";
/// The style sheet that the entry page loads, and the files that are appended to it.
const STYLES: [&str; 3] = ["style.css", "tree.css", "terminal.css"];
/// The unmodified files of xterm.js. Each is in `vendor/`, in the directory that has its name without the extension.
pub const VENDORED: [&str; 4] = ["xterm.mjs", "xterm.css", "addon-fit.mjs", "addon-unicode11.mjs"];
/// Keywords that can precede the name in a declaration.
const DECLARES: [&str; 4] = ["async", "class", "const", "function"];

/// Returns the content of the file `name` in `dir`, or the bundle for `all.js` or `style.css`.
///
/// # Errors
/// Returns an error that names the file if it cannot be read.
pub fn read(dir: &Path, name: &str) -> io::Result<String> {
    let file =
        |name: &str| fs::read_to_string(dir.join(name)).map_err(|e| io::Error::new(e.kind(), format!("{name}: {e}")));
    if name == STYLES[0] {
        return STYLES.into_iter().map(file).collect();
    }
    if let Some((package, _)) = name.split_once('.').filter(|_| VENDORED.contains(&name)) {
        return file(&format!("vendor/{package}/{name}"));
    }
    if name != ALL {
        return file(name);
    }
    let mut all = String::new();
    add(dir, MAIN, &mut Vec::new(), &mut all)?;
    Ok(all)
}

/// Appends a module after its dependencies. It is wrapped in a function, which keeps its names private and returns its
/// exports.
fn add(dir: &Path, name: &str, known: &mut Vec<String>, all: &mut String) -> io::Result<()> {
    if known.iter().any(|known| known == name) {
        return Ok(());
    }
    known.push(name.to_owned());
    let module = read(dir, name)?;
    let mut text = String::new();
    let mut exported = Vec::new();
    for line in module.lines() {
        if let Some((names, from)) = imported(line) {
            add(dir, from, known, all)?;
            text += &format!("const {{{names}}} = {};\n", variable_for(from));
            continue;
        }
        let declared = line.strip_prefix("export ");
        exported.extend(declared.and_then(name_of));
        text += declared.unwrap_or(line);
        text.push('\n');
    }
    let (own, exported) = (variable_for(name), exported.join(", "));
    *all += &format!("// {name}\nconst {own} = await (async () => {{\n{text}return {{ {exported} }};\n}})();\n");
    Ok(())
}

/// The names that a line imports, and their module.
fn imported(line: &str) -> Option<(&str, &str)> {
    let (names, from) = line.strip_prefix("import {")?.split_once("} from \"./")?;
    Some((names, from.strip_suffix("\";")?))
}

/// The declared name, such as `lines` in `async function* lines(path) {`.
fn name_of(declared: &str) -> Option<&str> {
    let mut words = declared.split(|c: char| c != '_' && !c.is_alphanumeric());
    words.find(|word| !word.is_empty() && !DECLARES.contains(word))
}

/// The variable that holds a module's exports in the bundle. The `$` prefix avoids collisions.
fn variable_for(name: &str) -> String {
    format!("${}", name.trim_end_matches(".js"))
}

//! Reads text input (manifests, templates, patches) with a size limit.

use std::io::Read;
use std::path::Path;

use phalanx_api::yaml;

use crate::CliError;

/// Largest file that is read: tens of thousands of objects. A server takes no single object near this size.
pub const INPUT_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// Reads a UTF-8 or UTF-16 text file.
///
/// # Errors
/// The file cannot be read, is too large, or is not text. The message names the file.
pub fn read(file: &Path) -> Result<String, CliError> {
    let shown = file.display().to_string();
    let opened = std::fs::File::open(file).map_err(|e| CliError::new(format!("{shown}: {e}")))?;
    limited(opened, &shown)
}

/// Reads up to [`INPUT_BYTES_MAX`] bytes of text. `shown` names the source in errors.
///
/// # Errors
/// The input cannot be read, is too large, or is not text.
pub fn limited(reader: impl Read, shown: &str) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    reader.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|e| CliError::new(format!("{shown}: {e}")))?;
    if bytes.len() as u64 > INPUT_BYTES_MAX {
        let most = INPUT_BYTES_MAX >> 20;
        return Err(CliError::new(format!("{shown}: larger than the limit of {most} MiB; split it")));
    }
    let text = yaml::text(&bytes).map_err(|e| CliError::new(format!("{shown}: {e}")))?;
    Ok(text.into_owned())
}

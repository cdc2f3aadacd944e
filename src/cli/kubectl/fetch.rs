//! Downloads manifests for `-f https://…`, with limits on size, time and redirects.
//!
//! A tampered manifest would run with the user's permissions, so plain HTTP is allowed only for loopback addresses.

use std::time::Duration;

use phalanx_cli_base::CliError;
use phalanx_image::redirects::{self, SendError};
use phalanx_security::proxy::Proxies;
use phalanx_security::trust::Trust;
use reqwest::Url;
use reqwest::header::CONTENT_TYPE;

use crate::manifest::INPUT_BYTES_MAX;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the whole download.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns whether a source is an HTTP or HTTPS URL.
pub fn is_url(source: &str) -> bool {
    ["https://", "http://"]
        .iter()
        .any(|start| source.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start)))
}

/// Downloads a URL.
///
/// # Errors
/// The download fails or is not allowed. The message names the URL.
pub fn get(source: &str) -> Result<Vec<u8>, CliError> {
    let failed = |what: String| CliError::new(format!("{source}: {what}"));
    let url = Url::parse(source).map_err(|error| failed(format!("invalid URL: {error}")))?;
    if !is_secure(&url) {
        return Err(failed(
            "a manifest fetched over http can be tampered with; use https, or download it and pass the file".to_owned(),
        ));
    }
    // Manifests are read synchronously. Runtimes cannot be nested, so this one gets its own thread.
    let answer = std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(CliError::new)?;
            let answer = runtime.block_on(download(url));
            // A DNS lookup cannot be canceled, so do not wait for it.
            runtime.shutdown_background();
            answer
        });
        asking.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    answer.map_err(|error| failed(error.to_string()))
}

/// Returns whether a URL is safe from tampering in transit.
fn is_secure(url: &Url) -> bool {
    url.scheme() == "https" || (url.scheme() == "http" && is_here(url))
}

fn is_here(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<std::net::IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Checks a redirect. A remote server must not redirect to a local address, and a local request must stay local, since
/// a plain HTTP client loads no CA certificates.
fn may_follow(first: &Url, next: &Url) -> Result<(), SendError> {
    if !is_secure(next) || is_here(next) != is_here(first) {
        Err(SendError::Redirect(format!("refusing to follow the redirect to {next}")))
    } else {
        Ok(())
    }
}

async fn download(url: Url) -> Result<Vec<u8>, CliError> {
    let builder = match url.scheme() {
        // Plain HTTP needs no CA certificates, and a minimal host may have none.
        "http" => redirects::client_builder(None).tls_certs_only(Vec::<reqwest::Certificate>::new()),
        _ => {
            let proxies = Proxies::from_env().map_err(CliError::new)?;
            redirects::client_builder(Some(proxies))
                .tls_backend_preconfigured(Trust::system().client_config().map_err(CliError::new)?)
        }
    };
    let client = builder.connect_timeout(CONNECT_TIMEOUT).timeout(TIMEOUT).build().map_err(CliError::new)?;
    // The caller's message already names the URL.
    let plain = |error: reqwest::Error| CliError::new(error.without_url());
    let mut answer = redirects::send(client.get(url), may_follow).await.map_err(|error| match error {
        SendError::Http(error) => plain(error),
        SendError::Redirect(why) => CliError::new(why),
    })?;
    if !answer.status().is_success() {
        return Err(CliError::new(format!("the server returned {}", answer.status())));
    }
    let kind = answer.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    if kind.starts_with("text/html") {
        return Err(CliError::new("this is an HTML page; use the URL of the raw file"));
    }
    let mut bytes = Vec::new();
    while let Some(more) = answer.chunk().await.map_err(plain)? {
        bytes.extend_from_slice(&more);
        if bytes.len() as u64 > INPUT_BYTES_MAX {
            return Err(CliError::new(format!("larger than the limit of {} MiB", INPUT_BYTES_MAX >> 20)));
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader, Write};
    use std::net::TcpListener;

    use super::*;

    /// Serves these responses in order on loopback, and returns the URL.
    fn serve(answers: Vec<String>) -> (String, std::thread::JoinHandle<()>) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}/a.yaml", listener.local_addr().expect("bound"));
        let serving = std::thread::spawn(move || {
            for answer in answers {
                let (mut stream, _) = listener.accept().expect("a request");
                let request = BufReader::new(stream.try_clone().expect("a socket"));
                let lines = request.lines().map_while(Result::ok).take_while(|line| !line.is_empty());
                assert!(lines.count() > 0, "a request has a head");
                stream.write_all(answer.as_bytes()).expect("sent");
            }
        });
        (url, serving)
    }

    fn answer(status: &str, head: &str, body: &str) -> String {
        format!("HTTP/1.1 {status}\r\n{head}Content-Length: {}\r\nConnection: close\r\n\r\n{body}", body.len())
    }

    #[test]
    fn fetching_a_manifest_follows_redirects() {
        let (url, serving) =
            serve(vec![answer("302 Found", "Location: /b.yaml\r\n", ""), answer("200 OK", "", "kind: A\n")]);
        assert_eq!(get(&url).expect("fetched"), b"kind: A\n");
        serving.join().expect("served");
    }

    #[test]
    fn a_redirect_loop_terminates() {
        let (url, serving) = serve(vec![answer("302 Found", "Location: /a.yaml\r\n", ""); 11]);
        assert_eq!(get(&url).expect_err("a circle").to_string(), format!("{url}: more than 10 redirects"));
        serving.join().expect("served");
    }

    #[test]
    fn a_non_manifest_response_is_reported_with_its_url() {
        let page = answer("200 OK", "Content-Type: text/html; charset=utf-8\r\n", "<html>");
        for (sent, says) in
            [(answer("404 Not Found", "", "no"), "the server returned 404 Not Found"), (page, "this is an HTML page")]
        {
            let (url, serving) = serve(vec![sent]);
            let error = get(&url).expect_err("no manifest").to_string();
            assert!(error.starts_with(&format!("{url}: {says}")), "{error}");
            serving.join().expect("served");
        }
    }

    #[test]
    fn manifests_are_fetched_only_over_https_or_from_localhost() {
        let url = |url: &str| Url::parse(url).expect("a URL");
        let may = |address: &str| is_secure(&url(address));
        assert!(may("https://example.com/a.yaml") && may("http://localhost:1/a") && may("http://[::1]:1/a"));
        assert!(!may("http://example.com/a.yaml") && !may("ftp://example.com/a"));
        let led = |from: &str, to: &str| may_follow(&url(from), &url(to)).is_ok();
        assert!(
            led("https://example.com/a", "https://example.org/b")
                && led("http://localhost:1/a", "http://localhost:1/b")
        );
        assert!(
            !led("https://example.com/a", "http://example.com/a")
                && !led("https://example.com/a", "http://localhost:1/")
                && !led("http://localhost:1/a", "https://example.com/a")
        );
        assert!(is_url("HTTPS://example.com") && !is_url("https.yaml") && !is_url("é"));
    }
}

//! Selects the HTTP proxy for a request from `HTTPS_PROXY`, `HTTP_PROXY` and `NO_PROXY`, by the rules of Go, for which
//! the variables on a Kubernetes machine are written.
//!
//! `localhost` and loopback addresses never use a proxy. `NO_PROXY` is a comma-separated list:
//!
//! | Entry | Matches |
//! |---|---|
//! | `*` | every host |
//! | `example.com` | that name and its subdomains |
//! | `.example.com`, `*.example.com` | only its subdomains |
//! | `10.0.0.1`, `10.0.0.0/8` | that address or network; names are not resolved |
//! | `example.com:5000`, `[fd00::1]:5000` | only that port |
//!
//! With reqwest: `builder.proxy(reqwest::Proxy::custom(move |url| proxies.select(url)))`.

use std::net::IpAddr;

use ipnet::IpNet;
use url::Url;

/// The proxy settings. Not `Debug`, because a proxy's URL may contain a password.
#[derive(Clone)]
pub struct Proxies {
    http: Option<Url>,
    https: Option<Url>,
    no_proxy: String,
}

impl Proxies {
    /// Reads each variable in upper case, then in lower case. `ALL_PROXY` applies if no other proxy is set.
    ///
    /// # Errors
    /// A proxy is not a valid URL. The message names the variable.
    pub fn from_env() -> Result<Self, String> {
        Self::from_variables(|name| std::env::var(name).ok())
    }

    fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let set = |name: &str| variable(name).filter(|value| !value.trim().is_empty());
        let read = |name: &str| set(name).or_else(|| set(&name.to_lowercase()));
        let proxy = |name: &str| {
            let url = read(name).map(|url| if url.contains("://") { url } else { format!("http://{}", url.trim()) });
            let invalid = |error| format!("{name} is not a URL such as http://proxy.example:3128: {error}");
            url.map(|url| Url::parse(&url).map_err(invalid)).transpose()
        };
        let (http, https) = match (proxy("HTTP_PROXY")?, proxy("HTTPS_PROXY")?) {
            (None, None) => (proxy("ALL_PROXY")?, proxy("ALL_PROXY")?),
            found => found,
        };
        Ok(Self { http, https, no_proxy: read("NO_PROXY").unwrap_or_default().to_lowercase() })
    }

    /// Returns the proxy for a URL, or `None` for a direct connection.
    pub fn select(&self, url: &Url) -> Option<Url> {
        let proxy = if url.scheme() == "https" { self.https.as_ref() } else { self.http.as_ref() }?;
        let (host, port) = (url.host_str()?.trim_matches(['[', ']']), url.port_or_known_default()?);
        let address = host.parse().ok().map(|address: IpAddr| address.to_canonical());
        let is_direct = host == "localhost"
            || address.is_some_and(|address| address.is_loopback())
            || self.no_proxy.split(',').any(|entry| matches(entry.trim(), host, address, port));
        (!is_direct).then(|| proxy.clone())
    }
}

/// Whether an entry of `NO_PROXY` matches. `address` is the host, if that is an IP address.
fn matches(entry: &str, host: &str, address: Option<IpAddr>, port: u16) -> bool {
    if entry == "*" {
        return true;
    }
    if let Ok(network) = entry.parse::<IpNet>() {
        return address.is_some_and(|address| network.contains(&address));
    }
    let name = match entry.rsplit_once(':').filter(|(name, _)| name.ends_with(']') || !name.contains(':')) {
        Some((name, only)) if only.parse() == Ok(port) => name,
        Some(_) => return false,
        None => entry,
    };
    if let Some(address) = address {
        return name.trim_matches(['[', ']']).parse().is_ok_and(|listed: IpAddr| listed.to_canonical() == address);
    }
    match name.strip_prefix("*.").or_else(|| name.strip_prefix('.')) {
        Some(domain) => host.ends_with(&format!(".{domain}")),
        None => !name.is_empty() && (host == name || host.ends_with(&format!(".{name}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected(variables: &[(&str, &str)], url: &str) -> Option<String> {
        let variable = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| value.to_string());
        let proxies = Proxies::from_variables(variable).expect("valid");
        proxies.select(&Url::parse(url).expect("a URL")).map(String::from)
    }

    #[test]
    fn no_proxy_is_read_as_in_go() {
        for (no_proxy, host, is_direct) in [
            ("", "localhost:5000", true),
            ("", "127.0.0.2", true),
            ("", "[::1]:5000", true),
            (",", "r.corp.test.", false),
            ("a, *", "192.0.2.1", true),
            ("CORP.test", "corp.test", true),
            ("corp.test", "r.corp.test", true),
            ("corp.test", "notcorp.test", false),
            (".corp.test", "corp.test", false),
            ("*.corp.test", "r.corp.test:5000", true),
            ("r.corp.test:5000", "r.corp.test:5000", true),
            ("r.corp.test:5000", "r.corp.test", false),
            ("r.corp.test:80", "r.corp.test", true),
            ("192.0.2.0/24", "192.0.2.1:5000", true),
            ("192.0.2.1:5000", "192.0.2.1:5000", true),
            ("2.1", "192.0.2.1", false),
            ("fd00::1", "[fd00::1]:5000", true),
            ("[fd00::1]:5000", "[fd00::1]:5001", false),
        ] {
            let proxy = selected(&[("HTTP_PROXY", "p.test:3128"), ("no_proxy", no_proxy)], &format!("http://{host}"));
            assert_eq!(proxy.as_deref(), (!is_direct).then_some("http://p.test:3128/"), "{no_proxy} {host}");
        }
    }

    #[test]
    fn proxy_depends_on_the_scheme() {
        let variables = [("HTTPS_PROXY", ""), ("https_proxy", "http://p.test"), ("ALL_PROXY", "http://all.test")];
        assert_eq!(selected(&variables, "https://r.test").as_deref(), Some("http://p.test/"));
        assert_eq!(selected(&variables, "http://r.test"), None);
        assert_eq!(selected(&variables[2..], "http://r.test").as_deref(), Some("http://all.test/"));
    }
}

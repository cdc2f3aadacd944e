//! Reads a connection URL. The driver parses it, except for the parameters of TLS and of the pool.
//!
//! A connection either has no TLS, or verifies both the server's certificate and its name.

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use percent_encoding::percent_decode_str;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, RootCertStore};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, LoadBalanceHosts, SslMode, TargetSessionAttrs};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::error::{PostgresError, describe};

const PORT_DEFAULT: u16 = 5432;
const POOL_SIZE_DEFAULT: usize = 16;
/// How long one address may take to accept a connection, before the next one is tried.
const CONNECT_TIMEOUT_DEFAULT: Duration = Duration::from_secs(3);

pub(crate) struct Settings {
    /// One for each host.
    configs: Vec<Config>,
    connections_opened: AtomicUsize,
    /// The hosts of the URL, for messages.
    pub hosts: String,
    pub connect_timeout: Duration,
    pub tls: MakeRustlsConnect,
    pub pool_size: usize,
}

impl Settings {
    /// Reads files, and so blocks.
    pub fn load(url: &str) -> Result<Self, PostgresError> {
        check_shape(url)?;
        let (address, query) = url.split_once('?').unwrap_or((url, ""));

        let mut ssl_mode = None;
        let mut root_file = None;
        let mut pool_size = POOL_SIZE_DEFAULT;
        let mut host_parameters = Vec::new();
        let mut others = Vec::new();
        for parameter in query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').ok_or_else(|| invalid("a parameter has no value"))?;
            let value = percent_decode_str(value).decode_utf8_lossy();
            match &*percent_decode_str(name).decode_utf8_lossy() {
                "sslmode" => ssl_mode = Some(parse_ssl_mode(&value)?),
                "sslrootcert" => root_file = Some(value.into_owned()),
                "pool_size" => pool_size = parse_pool_size(&value)?,
                "host" | "hostaddr" | "port" => host_parameters.push(parameter),
                _ => others.push(parameter),
            }
        }

        let parse = |address: &str, parameters: &[&str]| {
            format!("{address}?{}", parameters.join("&")).parse::<Config>().map_err(|error| {
                // The driver names an unknown parameter, which could be the rest of a password that contains `&`.
                if query.contains("password=") { invalid("check its parameters") } else { invalid(&describe(&error)) }
            })
        };
        let servers = parse(address, &host_parameters)?;
        let mut config = parse(&without_hosts(address), &others)?;

        let needs_tls = root_file.is_some() || !is_local(&servers);
        let ssl_mode = ssl_mode.unwrap_or(if needs_tls { SslMode::Require } else { SslMode::Disable });
        let connect_timeout = config.get_connect_timeout().copied().unwrap_or(CONNECT_TIMEOUT_DEFAULT);
        config.ssl_mode(ssl_mode).target_session_attrs(TargetSessionAttrs::ReadWrite).connect_timeout(connect_timeout);
        if config.get_application_name().is_none() {
            config.application_name("phalanx");
        }

        let configs = for_each_host(&config, &servers)?;
        let hosts = configs.iter().map(host_name).collect::<Vec<_>>().join(", ");
        let roots = match ssl_mode {
            SslMode::Disable => RootCertStore::empty(),
            _ => roots(root_file.as_deref(), &hosts)?,
        };
        let tls = connector(roots);
        Ok(Self { configs, connections_opened: AtomicUsize::new(0), hosts, connect_timeout, tls, pool_size })
    }

    /// Returns the configuration of each host, in the order in which the next connection tries them.
    pub fn configs(&self) -> Vec<Config> {
        let mut configs = self.configs.clone();
        if configs[0].get_load_balance_hosts() == LoadBalanceHosts::Random {
            configs.rotate_left(self.connections_opened.fetch_add(1, Ordering::Relaxed) % self.configs.len());
        }
        configs
    }
}

/// Removes the hosts from a URL without parameters, because the driver can only add hosts to a configuration.
fn without_hosts(address: &str) -> String {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    let (authority, database) = rest.split_once('/').unwrap_or((rest, ""));
    let credentials = authority.trim_end_matches(|character: char| character != '@');
    format!("postgres://{credentials}/{database}")
}

/// Returns a copy of `common` for each host of `servers`.
fn for_each_host(common: &Config, servers: &Config) -> Result<Vec<Config>, PostgresError> {
    let hosts = servers.get_hosts();
    let addresses = servers.get_hostaddrs();
    let ports = servers.get_ports();
    let count = hosts.len().max(addresses.len());
    if count == 0 {
        return Err(invalid("it has no host"));
    }
    if ![0, count].contains(&hosts.len().min(addresses.len())) || ![0, 1, count].contains(&ports.len()) {
        return Err(invalid("its numbers of hosts, addresses and ports differ"));
    }

    let mut configs = vec![common.clone(); count];
    for (index, config) in configs.iter_mut().enumerate() {
        match hosts.get(index) {
            Some(Host::Tcp(name)) => _ = config.host(name),
            Some(Host::Unix(path)) => _ = config.host_path(path),
            None => {}
        }
        if let Some(address) = addresses.get(index) {
            config.hostaddr(*address);
        }
        config.port(ports.get(index).or(ports.first()).copied().unwrap_or(PORT_DEFAULT));
    }
    Ok(configs)
}

fn host_name(config: &Config) -> String {
    let host = match config.get_hosts().first() {
        Some(Host::Unix(path)) => return path.display().to_string(),
        Some(Host::Tcp(name)) => name.clone(),
        None => config.get_hostaddrs()[0].to_string(),
    };

    let port = config.get_ports()[0];
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn invalid(reason: &str) -> PostgresError {
    PostgresError::Url(reason.to_owned())
}

/// Rejects a URL in which part of a password could be taken for a name, which errors would show.
fn check_shape(url: &str) -> Result<(), PostgresError> {
    let rest = url.strip_prefix("postgres://").or_else(|| url.strip_prefix("postgresql://"));
    let rest = rest.ok_or_else(|| invalid("it must look like postgres://USER:PASSWORD@HOST:PORT/DATABASE"))?;

    match rest.rsplit_once('@') {
        Some((credentials, _)) if credentials.contains(['@', '/', '?']) => {
            Err(invalid("in names, passwords and parameters, write @ as %40, / as %2F and ? as %3F"))
        }
        _ => Ok(()),
    }
}

fn parse_ssl_mode(value: &str) -> Result<SslMode, PostgresError> {
    match value {
        "disable" => Ok(SslMode::Disable),
        "require" | "verify-ca" | "verify-full" => Ok(SslMode::Require),
        _ => Err(invalid("sslmode must be verify-full, verify-ca, require or disable")),
    }
}

fn parse_pool_size(value: &str) -> Result<usize, PostgresError> {
    let size: NonZeroU16 = value.parse().map_err(|_| invalid("pool_size must be a number from 1 to 65535"))?;
    Ok(size.get().into())
}

/// Returns whether no connection leaves this machine.
fn is_local(config: &Config) -> bool {
    let is_local_host = |host: &Host| match host {
        Host::Tcp(name) => name == "localhost" || name.parse().is_ok_and(|address: IpAddr| address.is_loopback()),
        Host::Unix(_) => true,
    };
    config.get_hosts().iter().all(is_local_host) && config.get_hostaddrs().iter().all(IpAddr::is_loopback)
}

/// Returns the authorities in a PEM file, or else those of the system.
fn roots(file: Option<&str>, hosts: &str) -> Result<RootCertStore, PostgresError> {
    let file = file.filter(|file| *file != "system");
    let certificates = match file {
        Some(file) => CertificateDer::pem_file_iter(file)
            .and_then(Iterator::collect::<Result<Vec<_>, _>>)
            .map_err(|error| PostgresError::Certificates(format!("{hosts}: {file}: {error}")))?,
        None => rustls_native_certs::load_native_certs().certs,
    };

    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    if roots.is_empty() {
        let source = file.unwrap_or("the system");
        return Err(PostgresError::Certificates(format!("{hosts}: {source} has none; set sslrootcert to a PEM file")));
    }
    Ok(roots)
}

fn connector(roots: RootCertStore) -> MakeRustlsConnect {
    // The process-wide provider is the embedding program's to choose.
    let provider = Arc::new(phalanx_sys::tls::provider());
    let versions = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let builder = versions.expect("invariant: ring supports the default versions");

    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    MakeRustlsConnect::new(config)
}

//! Carries out one order, from wherever an earlier attempt or leader left it.

use std::collections::BTreeMap;
use std::time::Duration;

use instant_acme::{
    Account, AuthorizationHandle, AuthorizationStatus, ChallengeStatus, ChallengeType, Error, Identifier, NewOrder,
    Order, OrderStatus, RetryPolicy,
};
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::time::Instant;

use crate::certificate::Certificate;
use crate::challenges::Challenges;
use crate::core::{Placed, Record};
use crate::failure::{Failure, words};
use crate::secrets::Secrets;
use crate::wishes::Hosts;

/// How long the CA may take to validate all hosts, and again to issue the certificate.
const STAGE_TIMEOUT: Duration = Duration::from_secs(90);
const POLL: Duration = Duration::from_millis(250);
const POLL_MAX: Duration = Duration::from_secs(4);
const RETRIES: RetryPolicy = RetryPolicy::new().initial_delay(POLL).timeout(STAGE_TIMEOUT);
/// Tokens have 43 characters in practice. All nodes receive them.
const TOKEN_BYTES_MAX: usize = 128;

pub struct Attempt<'a> {
    pub account: &'a Account,
    pub secrets: &'a Secrets,
    pub challenges: &'a Challenges,
    pub hosts: &'a Hosts,
    /// The certificate from the same CA that the new one replaces.
    pub replaces: Option<&'a Certificate>,
    /// Whether a certificate is about to expire. A validation that may fail is then better than none.
    pub is_urgent: bool,
}

/// A certificate chain and its key, as PEM.
pub struct Issued {
    pub chain: String,
    pub key_pem: String,
}

impl Attempt<'_> {
    /// The caller withdraws the challenges afterwards.
    pub async fn run(&self, record: &mut Record) -> Result<Issued, Failure> {
        let (mut order, key_pem) = match self.resume(record).await? {
            Some(resumed) => resumed,
            None => self.place(record).await?,
        };

        if order.state().status == OrderStatus::Pending {
            self.validate(&record.secret, &mut order).await?;
            order.poll_ready(&RETRIES).await?;
        }
        if order.state().status == OrderStatus::Ready {
            order.finalize_csr(&signing_request(self.hosts, &key_pem).map_err(key_failure)?).await?;
        }
        Ok(Issued { chain: order.poll_certificate(&RETRIES).await?, key_pem })
    }

    async fn resume(&self, record: &Record) -> Result<Option<(Order, String)>, Failure> {
        let Some(placed) = record.order.as_ref().filter(|placed| placed.hosts == *self.hosts) else { return Ok(None) };
        match self.account.order(placed.url.clone()).await {
            Ok(mut order) => {
                Ok((order.state().status != OrderStatus::Invalid).then(|| (order, placed.key_pem.clone())))
            }
            // The order has expired, for example in a restored backup.
            Err(Error::Api(problem)) if problem.status.is_none_or(|status| status < 500) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn place(&self, record: &mut Record) -> Result<(Order, String), Failure> {
        // An order that cannot be recorded would be repeated without a delay.
        record.order = None;
        self.secrets.save(record).await?;

        let order = self.new_order().await?;
        let key_pem = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(key_failure)?.serialize_pem();
        record.order =
            Some(Placed { url: order.url().to_owned(), hosts: self.hosts.clone(), key_pem: key_pem.clone() });
        self.secrets.save(record).await?;
        Ok((order, key_pem))
    }

    async fn new_order(&self) -> Result<Order, Failure> {
        let identifiers: Vec<Identifier> = self.hosts.iter().cloned().map(Identifier::Dns).collect();

        // Naming the predecessor exempts a renewal from rate limits. The CA may not support that, or may know of
        // another successor.
        if let Some(id) = self.replaces.and_then(|certificate| certificate.id.clone()) {
            let order = self.account.new_order(&NewOrder::new(&identifiers).replaces(id)).await.map_err(Failure::from);
            if matches!(order, Ok(_) | Err(Failure::Busy { .. })) {
                return order;
            }
        }
        Ok(self.account.new_order(&NewOrder::new(&identifiers)).await?)
    }

    async fn validate(&self, key: &str, order: &mut Order) -> Result<(), Failure> {
        match self.challenges.publish(key, self.answers(order).await?).await {
            Err(Failure::Nodes(_)) if self.is_urgent => {}
            published => published?,
        }

        let mut failed = BTreeMap::new();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            let host = authorization.identifier().to_string();
            let is_pending = authorization.status == AuthorizationStatus::Pending;
            let challenge = authorization.challenge(ChallengeType::Http01);
            let Some(mut challenge) = challenge.filter(|of| is_pending && of.status == ChallengeStatus::Pending) else {
                continue;
            };
            match challenge.set_ready().await {
                // Some CAs validate before they respond.
                Err(Error::Api(problem)) => drop(failed.insert(host, words(&problem))),
                started => started?,
            }
        }

        // The order fails with its first host, but the others' results decide whether they get a certificate.
        let deadline = Instant::now() + STAGE_TIMEOUT;
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            let host = authorization.identifier().to_string();
            if failed.contains_key(&host) {
                continue;
            }
            if let Some(words) = outcome(&mut authorization, deadline).await? {
                failed.insert(host, words);
            }
        }
        if failed.is_empty() { Ok(()) } else { Err(Failure::Validation(failed)) }
    }

    /// The key authorizations of the hosts that the CA has not validated yet.
    async fn answers(&self, order: &mut Order) -> Result<Vec<String>, Failure> {
        let is_token = |token: &str| {
            let is_base64 = token.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
            is_base64 && (1..=TOKEN_BYTES_MAX).contains(&token.len())
        };

        let mut answers = Vec::new();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let authorization = authorization?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }

            let mut challenges = authorization.challenges.iter();
            let Some(challenge) = challenges.find(|of| of.r#type == ChallengeType::Http01 && is_token(&of.token))
            else {
                let host = authorization.identifier().to_string();
                return Err(Failure::Names([(host, "it offers no HTTP-01 challenge".to_owned())].into()));
            };
            answers.push(format!("{}.{}", challenge.token, self.account.key_thumbprint()));
        }
        Ok(answers)
    }
}

/// Waits for the validation of a host. Returns the CA's words if it failed.
async fn outcome(authorization: &mut AuthorizationHandle<'_>, deadline: Instant) -> Result<Option<String>, Failure> {
    let mut delay = POLL;
    while authorization.status == AuthorizationStatus::Pending {
        tokio::time::sleep(delay).await;
        authorization.refresh().await?;
        if Instant::now() >= deadline {
            break;
        }
        delay = (delay * 2).min(POLL_MAX);
    }

    if authorization.status == AuthorizationStatus::Valid {
        return Ok(None);
    }
    let problem = authorization.challenges.iter().find_map(|challenge| challenge.error.as_ref());
    Ok(Some(problem.map_or_else(|| format!("its authorization is {:?}", authorization.status).to_lowercase(), words)))
}

fn signing_request(hosts: &Hosts, key_pem: &str) -> Result<Vec<u8>, rcgen::Error> {
    let mut parameters = CertificateParams::new(Vec::from_iter(hosts.iter().cloned()))?;
    parameters.distinguished_name = DistinguishedName::new();
    Ok(parameters.serialize_request(&KeyPair::from_pem(key_pem)?)?.der().to_vec())
}

fn key_failure(error: rcgen::Error) -> Failure {
    Failure::Storage(format!("its key is unusable: {error}"))
}

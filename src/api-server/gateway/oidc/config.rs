//! Parses kube-apiserver's AuthenticationConfiguration (`apiserver.config.k8s.io`), which lists the trusted issuers.
//! Pure.
//!
//! An invalid setting is rejected at startup, with its path in the file. So is a setting that would admit anonymous
//! users to more than the health checks.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_cel::{Declared, Program, Type};
use phalanx_security::service_account::ISSUER;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use serde::Deserialize;

const VERSIONS: [&str; 3] =
    ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];
/// The default path of an issuer's discovery document.
const WELL_KNOWN: &str = "/.well-known/openid-configuration";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    api_version: String,
    kind: String,
    #[serde(default)]
    jwt: Vec<Jwt>,
    anonymous: Option<Anonymous>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Anonymous {
    enabled: bool,
    conditions: Option<Vec<AnonymousCondition>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AnonymousCondition {
    path: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Jwt {
    issuer: Source,
    #[serde(default)]
    claim_validation_rules: Vec<ClaimRule>,
    claim_mappings: Mappings,
    #[serde(default)]
    user_validation_rules: Vec<UserRule>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Source {
    url: String,
    #[serde(rename = "discoveryURL")]
    discovery_url: String,
    certificate_authority: String,
    audiences: Vec<String>,
    audience_match_policy: String,
    /// Validated but unused: there is no egress selector.
    egress_selector_type: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ClaimRule {
    claim: String,
    required_value: String,
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct UserRule {
    expression: String,
    message: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mappings {
    username: Mapped,
    groups: Mapped,
    uid: Mapped,
    extra: Vec<Extra>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Mapped {
    claim: String,
    prefix: Option<String>,
    expression: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Extra {
    key: String,
    value_expression: String,
}

/// A trusted issuer, and the mapping from its claims to a user.
#[derive(Debug)]
pub struct Issuer {
    pub url: String,
    /// The URL of its discovery document.
    pub discovery: String,
    /// The CA bundle, PEM. If empty, the system's CAs are used.
    pub authorities: String,
    pub audiences: Vec<String>,
    pub rules: Vec<Rule>,
    pub username: Mapping,
    pub groups: Option<Mapping>,
    pub uid: Option<Mapping>,
    pub extra: BTreeMap<String, Program>,
    /// Validation rules for the user, each with its failure message.
    pub user_rules: Vec<(Program, String)>,
}

/// A validation rule for a token's claims.
#[derive(Debug)]
pub enum Rule {
    Has { claim: String, value: String },
    Holds { expression: Box<Program>, message: String },
}

/// The source of one user attribute.
#[derive(Debug)]
pub enum Mapping {
    Claim { claim: String, prefix: String },
    Expression(Box<Program>),
}

/// Parses the file's text.
///
/// # Errors
/// A message that describes the problem.
pub fn parse(text: &str) -> Result<Vec<Issuer>, String> {
    let file: File = phalanx_yaml::read(text).map_err(|error| error.to_string())?;
    if !VERSIONS.contains(&file.api_version.as_str()) || file.kind != "AuthenticationConfiguration" {
        return Err(format!(
            "it must begin with `apiVersion: {}` and `kind: AuthenticationConfiguration`",
            VERSIONS[0]
        ));
    }
    check_anonymous(file.anonymous.unwrap_or_default())?;
    let mut known = BTreeSet::new();
    let mut issuers = Vec::new();
    for (at, jwt) in file.jwt.into_iter().enumerate() {
        let issuer = issuer(jwt).map_err(|why| format!("jwt[{at}].{why}"))?;
        if !known.insert(issuer.url.clone()) {
            return Err(format!("jwt[{at}].issuer.url is a duplicate: {}", issuer.url));
        }
        issuers.push(issuer);
    }
    Ok(issuers)
}

/// The paths to which the file limits anonymous requests, if it does.
///
/// # Errors
/// As [`parse`].
pub fn anonymous_paths(text: &str) -> Result<Option<Vec<String>>, String> {
    let file: File = phalanx_yaml::read(text).map_err(|error| error.to_string())?;
    let conditions = file.anonymous.map(|anonymous| anonymous.conditions.unwrap_or_default());
    Ok(conditions.map(|all| all.into_iter().map(|condition| condition.path).collect()))
}

/// Only the health checks can be served without authentication.
fn check_anonymous(anonymous: Anonymous) -> Result<(), String> {
    let conditions = anonymous.conditions.unwrap_or_default();
    let is_health = |path: &str| matches!(path.split('/').nth(1), Some("livez" | "readyz" | "healthz"));
    let supported = "anonymous requests are supported only for /livez, /readyz and /healthz";
    match (anonymous.enabled, conditions.iter().find(|condition| !is_health(&condition.path))) {
        (false, _) if !conditions.is_empty() => Err("anonymous.conditions needs anonymous.enabled: true".to_owned()),
        (true, _) if conditions.is_empty() => Err(format!("anonymous.enabled needs conditions: {supported}")),
        (_, Some(other)) => Err(format!("anonymous.conditions cannot contain {}: {supported}", other.path)),
        _ => Ok(()),
    }
}

/// `email_verified` is checked for `claim: email`, but not for an expression. As in Kubernetes, the file must then do it.
fn check_email(jwt: &Jwt) -> Result<(), String> {
    let uses = |expression: &str, claim: &str| {
        expression
            .split(|character: char| !character.is_alphanumeric() && !"._?".contains(character))
            .any(|term| term.replace('?', "").split('.').take(2).eq(["claims", claim]))
    };
    let username = &jwt.claim_mappings.username.expression;
    let rules = jwt.claim_validation_rules.iter().map(|rule| &rule.expression);
    let extras = jwt.claim_mappings.extra.iter().map(|extra| &extra.value_expression);

    if uses(username, "email") && !rules.chain(extras).chain([username]).any(|text| text.contains("email_verified")) {
        return Err("claimMappings.username uses claims.email: add a rule that checks claims.email_verified".to_owned());
    }
    Ok(())
}

fn issuer(jwt: Jwt) -> Result<Issuer, String> {
    check_email(&jwt)?;
    let Source {
        url,
        discovery_url,
        certificate_authority: authorities,
        audiences,
        audience_match_policy,
        egress_selector_type,
    } = jwt.issuer;
    if !matches!(egress_selector_type.as_str(), "" | "controlplane" | "cluster") {
        return Err("issuer.egressSelectorType must be controlplane or cluster".to_owned());
    }
    if !url.starts_with("https://") || url.contains(['?', '#', '@']) {
        return Err(format!("issuer.url must be an https URL without user, query and fragment, not {url:?}"));
    }
    if url == ISSUER {
        return Err("issuer.url is the issuer of this cluster's own tokens".to_owned());
    }
    if !discovery_url.is_empty() && !discovery_url.starts_with("https://") {
        return Err("issuer.discoveryURL must be an https URL".to_owned());
    }
    if !authorities.is_empty() && CertificateDer::from_pem_slice(authorities.as_bytes()).is_err() {
        return Err("issuer.certificateAuthority must be a certificate in PEM".to_owned());
    }
    if audiences.is_empty() || audiences.iter().any(String::is_empty) {
        return Err("issuer.audiences must contain at least one audience".to_owned());
    }
    match audience_match_policy.as_str() {
        "MatchAny" => {}
        "" if audiences.len() == 1 => {}
        _ => return Err("issuer.audienceMatchPolicy must be MatchAny for several audiences".to_owned()),
    }
    let Mappings { username, groups, uid, extra } = jwt.claim_mappings;
    let missing = "claimMappings.username needs a claim or an expression";
    let mut expressions = BTreeMap::new();
    for Extra { key, value_expression } in extra {
        let place = format!("claimMappings.extra[{key:?}]");
        let domain = key.split_once('/').map_or("", |(domain, _)| domain);
        let reserved = ["kubernetes.io", "k8s.io"].iter().any(|own| domain.ends_with(own));
        if domain.is_empty() || reserved || key.chars().any(char::is_uppercase) {
            return Err(format!("{place}: the key must be a lowercase path prefixed with your own domain"));
        }
        if expressions.insert(key, compile(&place, &value_expression, &claims(), &texts())?).is_some() {
            return Err(format!("{place} is a duplicate"));
        }
    }
    let rule = |(at, rule): (usize, ClaimRule)| {
        let place = format!("claimValidationRules[{at}]");
        let ClaimRule { claim, required_value: value, expression, message } = rule;
        match (claim.is_empty(), expression.is_empty()) {
            (false, true) => Ok(Rule::Has { claim, value }),
            (true, false) if !value.is_empty() => Err(format!("{place} can have a requiredValue only with a claim")),
            (true, false) => {
                let program = compile(&place, &expression, &claims(), &[Type::Bool])?;
                Ok(Rule::Holds { message: failure_message(message, &expression), expression: Box::new(program) })
            }
            _ => Err(format!("{place} needs either a claim or an expression")),
        }
    };
    let user_rule = |(at, rule): (usize, UserRule)| {
        let program = compile(&format!("userValidationRules[{at}]"), &rule.expression, &user(), &[Type::Bool])?;
        Ok::<_, String>((program, failure_message(rule.message, &rule.expression)))
    };
    Ok(Issuer {
        discovery: if discovery_url.is_empty() {
            format!("{}{WELL_KNOWN}", url.trim_end_matches('/'))
        } else {
            discovery_url
        },
        url,
        authorities,
        audiences,
        rules: jwt.claim_validation_rules.into_iter().enumerate().map(rule).collect::<Result<_, String>>()?,
        username: mapping("username", username, &[Type::String], true)?.ok_or(missing)?,
        groups: mapping("groups", groups, &texts(), true)?,
        uid: mapping("uid", uid, &[Type::String], false)?,
        extra: expressions,
        user_rules: jwt.user_validation_rules.into_iter().enumerate().map(user_rule).collect::<Result<_, String>>()?,
    })
}

/// The failure message of a rule.
fn failure_message(message: String, expression: &str) -> String {
    if message.is_empty() { format!("{expression} does not hold") } else { message }
}

fn mapping(name: &str, mapped: Mapped, gives: &[Type], prefixed: bool) -> Result<Option<Mapping>, String> {
    let place = format!("claimMappings.{name}");
    let Mapped { claim, prefix, expression } = mapped;
    match (claim.is_empty(), expression.is_empty()) {
        (true, true) if prefix.is_none() => Ok(None),
        (true, false) if prefix.is_none() => {
            compile(&place, &expression, &claims(), gives).map(|program| Some(Mapping::Expression(Box::new(program))))
        }
        // As in Kubernetes, an empty prefix must be explicit, because the issuer's names could otherwise collide with
        // the cluster's.
        (false, true) if prefixed == prefix.is_some() => {
            Ok(Some(Mapping::Claim { claim, prefix: prefix.unwrap_or_default() }))
        }
        (false, true) if prefixed => Err(format!("{place} needs a prefix, which may be \"\"")),
        _ => Err(format!("{place} needs either a claim or an expression, and a prefix only with a claim")),
    }
}

fn claims() -> Declared {
    Declared::default().with("claims", Type::map(Type::String, Type::Dyn))
}

fn user() -> Declared {
    let fields = [
        ("username", Type::String),
        ("uid", Type::String),
        ("groups", Type::list(Type::String)),
        ("extra", Type::map(Type::String, Type::list(Type::String))),
    ];
    let fields = fields.map(|(name, of)| (name.to_owned(), of));
    Declared::default().with("user", Type::object("kubernetes.UserInfo", fields))
}

/// A string or a list of strings.
fn texts() -> [Type; 2] {
    [Type::String, Type::list(Type::String)]
}

fn compile(place: &str, text: &str, declared: &Declared, gives: &[Type]) -> Result<Program, String> {
    let program = Program::compile(text, declared)
        .map_err(|error| format!("{place}: {}", error.to_string().lines().next().unwrap_or_default()))?;
    let of = program.returns();
    // The type of a claim is known only when a token is evaluated.
    let is_open = matches!(of, Type::Dyn) || *of == Type::list(Type::Dyn) && gives.len() > 1;
    if is_open || gives.contains(of) { Ok(program) } else { Err(format!("{place} evaluates to the wrong type")) }
}

//! Validates a token's claims and maps them to a user. Pure. The caller has already verified the signature.

use jiff::Timestamp;
use phalanx_cel::{BUDGET_OF_CONDITIONS, Budget, Input, Program};
use serde_json::{Value, json};

use super::config::{Issuer, Mapping, Rule};
use crate::user::User;

/// How far ahead an issuer's clock may be, in seconds. The same as in Kubernetes.
const AHEAD_S: f64 = 300.0;

/// The claims of one token, and the remaining cost budget for expressions.
struct Claims<'a> {
    all: &'a Value,
    budget: Budget,
}

impl Claims<'_> {
    fn run(&mut self, program: &Program, name: &str, value: &Value) -> Result<Value, String> {
        let result = program.run(&[(name, Input::Json(value))], &mut self.budget);
        result.and_then(|value| value.to_json()).map_err(|error| error.to_string())
    }

    fn give(&mut self, program: &Program) -> Result<Value, String> {
        self.run(program, "claims", self.all)
    }

    /// The mapped value and its prefix.
    fn mapped<'m>(&mut self, mapping: &'m Mapping) -> Result<(Value, &'m str), String> {
        match mapping {
            Mapping::Claim { claim, prefix } => Ok((self.all[claim.as_str()].clone(), prefix.as_str())),
            Mapping::Expression(expression) => Ok((self.give(expression)?, "")),
        }
    }
}

impl Issuer {
    /// # Errors
    /// Why the token is rejected.
    pub fn user(&self, all: &Value, now: Timestamp) -> Result<User, String> {
        self.check_audience_and_validity(all, now.as_second() as f64)?;
        let mut claims = Claims { all, budget: Budget::new(BUDGET_OF_CONDITIONS) };
        for rule in &self.rules {
            let (holds, why) = match rule {
                Rule::Has { claim, value } => (
                    all[claim.as_str()].as_str() == Some(value.as_str()),
                    format!("its claim {claim} is not {value:?}"),
                ),
                Rule::Holds { expression, message } => (claims.give(expression)? == true, message.clone()),
            };
            if !holds {
                return Err(why);
            }
        }
        let by_email = matches!(&self.username, Mapping::Claim { claim, .. } if claim == "email");
        if by_email && all.get("email_verified").is_some_and(|verified| *verified != true) {
            return Err("its email is not verified".to_owned());
        }
        let (name, prefix) = claims.mapped(&self.username)?;
        let name = name.as_str().filter(|name| !name.is_empty()).ok_or("it names no user")?;
        let mut user = User { name: format!("{prefix}{name}"), ..User::default() };
        if let Some(groups) = &self.groups {
            let (groups, prefix) = claims.mapped(groups)?;
            let groups = texts(&groups).ok_or("its groups are neither a string nor a list of strings")?;
            user.groups = groups.into_iter().map(|group| format!("{prefix}{group}")).collect();
        }
        if let Some(uid) = &self.uid {
            let (uid, _) = claims.mapped(uid)?;
            user.uid = uid.as_str().ok_or("its uid is not a string")?.to_owned();
        }
        for (key, expression) in &self.extra {
            let values = texts(&claims.give(expression)?).ok_or_else(|| format!("its {key} is not a string"))?;
            if !values.is_empty() {
                user.extra.insert(key.clone(), values);
            }
        }
        let shown = json!({"username": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
        for (rule, message) in &self.user_rules {
            if claims.run(rule, "user", &shown)? != true {
                return Err(message.clone());
            }
        }
        Ok(user)
    }

    /// The name of the groups claim and its source, if the token has only a reference to it (OpenID Connect Core 1.0,
    /// section 5.6.2). As in Kubernetes, a source without an endpoint is ignored.
    ///
    /// # Errors
    /// The token names a source that it does not contain.
    pub fn distributed_groups<'a>(&'a self, all: &'a Value) -> Result<Option<(&'a str, &'a Value)>, String> {
        let Some(Mapping::Claim { claim, .. }) = &self.groups else { return Ok(None) };
        let (None, Some(name)) = (all.get(claim), all["_claim_names"][claim].as_str()) else { return Ok(None) };
        let source = all["_claim_sources"].get(name).ok_or_else(|| format!("its _claim_sources lack {name:?}"))?;
        Ok(source["endpoint"].as_str().is_some_and(|url| !url.is_empty()).then_some((claim.as_str(), source)))
    }

    /// Checks the audience, and the validity period at `now_s` seconds since the epoch.
    pub fn check_audience_and_validity(&self, claims: &Value, now_s: f64) -> Result<(), String> {
        let ends = claims["exp"].as_f64().ok_or("it has no exp claim")?;
        if ends <= now_s {
            return Err(format!("it expired {:.0} s ago", now_s - ends));
        }
        if claims["nbf"].as_f64().is_some_and(|begins| begins > now_s + AHEAD_S) {
            return Err("it is not valid yet".to_owned());
        }
        let audiences = texts(&claims["aud"]).unwrap_or_default();
        match audiences.iter().any(|audience| self.audiences.contains(audience)) {
            true => Ok(()),
            false => Err(format!("it is for the audiences {audiences:?}, and not for {:?}", self.audiences)),
        }
    }
}

/// Reads a string or a list of strings. An empty string or a missing value gives an empty list.
fn texts(value: &Value) -> Option<Vec<String>> {
    match value {
        Value::Null => Some(Vec::new()),
        Value::String(text) if text.is_empty() => Some(Vec::new()),
        Value::String(text) => Some(vec![text.clone()]),
        Value::Array(all) => all.iter().map(|text| text.as_str().map(str::to_owned)).collect(),
        _ => None,
    }
}

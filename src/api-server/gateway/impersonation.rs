//! Parses `Impersonate-User` and the related headers that `kubectl --as` sends. Pure.
//!
//! These headers must never be ignored, because the sender relies on having other permissions. As in Kubernetes, each
//! header requires its own `impersonate` permission, which `authorize` checks.
use axum::http::HeaderMap;
use phalanx_sys::percent;

use super::user::{ACCOUNT_USER, User};
use phalanx_api::Status;
use phalanx_api::rbac::Ask;
use phalanx_objects::AccountUser;

use super::Identity;

const USER: &str = "impersonate-user";
const GROUP: &str = "impersonate-group";
const UID: &str = "impersonate-uid";
/// The prefix of a header with a percent-encoded key of the user's extra data.
const EXTRA: &str = "impersonate-extra-";
/// The prefix of all impersonation headers.
const ANY: &str = "impersonate-";
const AUTHENTICATION: &str = "authentication.k8s.io";

/// The user to impersonate, and the permissions that this requires.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Impersonation {
    pub user: User,
    rights: Vec<Right>,
}

/// The permission to impersonate one name of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Right {
    group: &'static str,
    resource: &'static str,
    subresource: String,
    namespace: String,
    name: String,
}

impl Right {
    fn of(group: &'static str, resource: &'static str, name: &str) -> Right {
        Right { group, resource, subresource: String::new(), namespace: String::new(), name: name.to_owned() }
    }
}

impl Impersonation {
    /// Parses the headers; `None` if there are none.
    ///
    /// # Errors
    /// 400 if the user is missing or a header is not valid text.
    pub fn of(headers: &HeaderMap) -> Result<Option<Impersonation>, Status> {
        if !headers.keys().any(|name| name.as_str().starts_with(ANY)) {
            return Ok(None);
        }
        let texts = |name: &str| -> Result<Vec<String>, Status> {
            let texts = headers.get_all(name).iter().map(|value| value.to_str().map(str::to_owned));
            texts
                .collect::<Result<_, _>>()
                .map_err(|_| Status::bad_request("an impersonation header is not valid text"))
        };
        let name = texts(USER)?.into_iter().next().filter(|user| !user.is_empty());
        let name = name.ok_or_else(|| Status::bad_request("requested impersonation without impersonating a user"))?;
        let mut user = User { groups: texts(GROUP)?, ..User::default() };
        let mut rights = Vec::new();
        let account = name.strip_prefix(ACCOUNT_USER).and_then(|account| account.split_once(':'));
        match account
            .filter(|(namespace, account)| !namespace.is_empty() && !account.is_empty() && !account.contains(':'))
        {
            Some((namespace, account)) => {
                let namespace = namespace.to_owned();
                rights.push(Right { namespace: namespace.clone(), ..Right::of("", "serviceaccounts", account) });
                if user.groups.is_empty() {
                    // Every service account is in these groups.
                    user.groups = Identity::of_account(&AccountUser { namespace, name: account.to_owned() }).groups;
                } else {
                    rights.extend(user.groups.iter().map(|group| Right::of("", "groups", group)));
                }
            }
            None => {
                rights.push(Right::of("", "users", &name));
                rights.extend(user.groups.iter().map(|group| Right::of("", "groups", group)));
            }
        }
        user.name = name;
        for header in headers.keys() {
            let Some(key) = header.as_str().strip_prefix(EXTRA) else { continue };
            let (key, values) = (percent::decode(key), texts(header.as_str())?);
            rights.extend(
                values
                    .iter()
                    .map(|value| Right { subresource: key.clone(), ..Right::of(AUTHENTICATION, "userextras", value) }),
            );
            user.extra.insert(key, values);
        }
        if let Some(uid) = texts(UID)?.into_iter().next().filter(|uid| !uid.is_empty()) {
            rights.push(Right::of(AUTHENTICATION, "uids", &uid));
            user.uid = uid;
        }
        Ok(Some(Impersonation { user: user.known(), rights }))
    }

    /// The permissions that the sender needs. All are required.
    pub fn asks(&self) -> impl Iterator<Item = Ask<'_>> {
        self.rights.iter().map(|right| Ask::Resource {
            verb: "impersonate",
            group: right.group,
            resource: right.resource,
            subresource: &right.subresource,
            namespace: &right.namespace,
            name: &right.name,
        })
    }
}

#[cfg(test)]
mod tests {
    use axum::http::{HeaderName, HeaderValue};

    use super::*;

    fn of(headers: &[(&'static str, &'static str)]) -> Result<Option<Impersonation>, u16> {
        let pairs =
            headers.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        Impersonation::of(&pairs.collect()).map_err(|status| status.http_code())
    }

    /// The user, and the required permissions as `resource/subresource namespace name`.
    fn asked(headers: &[(&'static str, &'static str)]) -> (User, Vec<String>) {
        let found = of(headers).unwrap().unwrap();
        let right = |ask: Ask<'_>| match ask {
            Ask::Resource { resource, subresource, namespace, name, .. } => {
                format!("{resource}/{subresource} {namespace} {name}")
            }
            Ask::Path { path, .. } => path.to_owned(),
        };
        let rights = found.asks().map(right).collect();
        (found.user, rights)
    }

    #[test]
    fn impersonation_is_all_or_nothing_and_each_attribute_is_authorized() {
        assert_eq!(of(&[("accept", "*/*")]), Ok(None));
        for headers in [&[(GROUP, "a")][..], &[("impersonate-extra-scopes", "a")], &[(USER, "")], &[(UID, "a")]] {
            assert_eq!(of(headers), Err(400), "{headers:?}");
        }
        let texts = |list: &[&str]| list.iter().map(|&text| text.to_owned()).collect::<Vec<_>>();
        let (eve, rights) =
            asked(&[(USER, "eve"), (GROUP, "a"), (GROUP, "b"), (UID, "7"), ("impersonate-extra-a%2fb", "c")]);
        assert_eq!((eve.name.as_str(), eve.uid.as_str()), ("eve", "7"));
        assert_eq!(eve.groups, ["a", "b", "system:authenticated"]);
        assert_eq!(eve.extra, [("a/b".to_owned(), texts(&["c"]))].into());
        assert_eq!(rights, ["users/  eve", "groups/  a", "groups/  b", "userextras/a/b  c", "uids/  7"]);

        let (robot, rights) = asked(&[(USER, "system:serviceaccount:default:robot")]);
        assert_eq!(robot.groups, ["system:serviceaccounts", "system:serviceaccounts:default", "system:authenticated"]);
        assert_eq!(rights, ["serviceaccounts/ default robot"]);
        // Explicit groups need their own permission.
        let (_, rights) = asked(&[(USER, "system:serviceaccount:default:robot"), (GROUP, "system:masters")]);
        assert_eq!(rights, ["serviceaccounts/ default robot", "groups/  system:masters"]);
        let (nobody, _) = asked(&[(USER, "system:anonymous")]);
        assert_eq!(nobody.groups, ["system:unauthenticated"]);
    }
}

//! Reads objects: gets and paginated lists.

use std::time::Duration;

use base64::Engine;
use base64::alphabet::URL_SAFE;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use futures::future::BoxFuture;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{Registry, codec};
use phalanx_api::stored::Canonical;
use phalanx_api::{Cause, FieldSelector, Kind, LabelSelector, Object, Status, meta};
use phalanx_store::{Consistency, KeyValue, RangeRequest, StoreError, prefix_end};

/// How long a read waits for a revision that this server has not reached yet, as in Kubernetes.
const FUTURE_REVISION_WAIT: Duration = Duration::from_secs(3);
const FUTURE_REVISION_POLL: Duration = Duration::from_millis(10);
/// How long a continue token is valid, as in Kubernetes. The store may keep the revision for longer, but clients should
/// see the same expiry on every cluster.
const CONTINUE_MAX_S: i64 = 300;
/// The number of keys read at a time to fill a page when there is a selector.
const SELECT_CHUNK_KEYS: usize = 500;

/// The base64 encoding of continue tokens. Like Go's, it ignores trailing bits.
const TOKEN: GeneralPurpose = GeneralPurpose::new(
    &URL_SAFE,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// The `resourceVersionMatch` parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VersionMatch {
    Exact,
    NotOlderThan,
}

/// Which objects to list, and with what consistency.
#[derive(Clone, Debug, Default)]
pub struct ListOptions {
    pub label: LabelSelector,
    pub field: FieldSelector,
    /// The maximum number of objects to return. 0 means no limit.
    pub limit: usize,
    /// The token from the previous page. Empty for the first page.
    pub continue_token: String,
    /// Empty for a linearizable read, and `0` for a read from the local replica. For other values, see `version_match`.
    pub resource_version: String,
    pub version_match: Option<VersionMatch>,
}

impl ListOptions {
    /// Options that list all objects from the local replica.
    pub(super) fn local() -> Self {
        ListOptions { resource_version: "0".to_owned(), ..ListOptions::default() }
    }

    /// Whether there is a label or field selector.
    pub(super) fn is_selective(&self) -> bool {
        !self.label.is_empty() || !self.field.is_empty()
    }

    /// Whether an object matches the selectors. It is decoded only if its `canonical` text cannot answer that.
    pub(super) fn selects(&self, kind: &Kind, kv: &KeyValue, canonical: Option<&Canonical<'_>>) -> bool {
        match canonical {
            _ if !self.is_selective() => true,
            Some(canonical) if self.field.is_empty() => self.label.matches(canonical.labels().as_object()),
            _ => self.selected(kind, kv).is_some(),
        }
    }

    /// Decodes the object, and returns it if it matches the selectors.
    pub(super) fn selected(&self, kind: &Kind, kv: &KeyValue) -> Option<Object> {
        // Scanning the text for its labels is ten times faster than decoding it.
        if !self.label.is_empty()
            && Canonical::of(kind, &kv.value).is_some_and(|text| !self.label.matches(text.labels().as_object()))
        {
            return None;
        }

        let object = codec::legible(kind, kv)?;
        (self.label.matches(meta::labels(&object)) && self.field.matches(&object)).then_some(object)
    }
}

/// A page of objects.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ObjectList {
    pub items: Vec<Object>,
    /// The revision of the snapshot; a watch may start from it.
    pub resource_version: u64,
    /// Empty on the last page.
    pub continue_token: String,
    /// The number of objects after this page. Known only without selectors.
    pub remaining: Option<u64>,
}

/// Receives the candidates of a list.
pub(super) trait Collector: Send {
    /// Announces candidates that no selector will reject.
    fn reserve(&mut self, _kvs: &[KeyValue]) {}

    /// Returns whether the candidate belongs to the page.
    fn offer(&mut self, kv: &KeyValue) -> bool;
}

impl<F: FnMut(&KeyValue) -> bool + Send> Collector for F {
    fn offer(&mut self, kv: &KeyValue) -> bool {
        self(kv)
    }
}

#[derive(Serialize, Deserialize)]
struct ContinueToken {
    v: String,
    /// [`NOW`], or the revision of the first page.
    rv: i64,
    start: String,
    /// When the first page was read, in seconds since 1970. 0 disables the expiry.
    #[serde(default)]
    at: i64,
}

/// Continues an expired list from the current state.
const NOW: i64 = -1;
const CONTINUE_VERSION: &str = "meta.k8s.io/v1";

impl Registry {
    /// Reads one object. Sees every write that was acknowledged before the call.
    pub async fn get(&self, kind: &Kind, namespace: Option<&str>, name: &str) -> Result<Object, Status> {
        self.read(kind, namespace, name, Consistency::Linearizable).await
    }

    /// Reads one object from the local replica, which may be stale.
    pub async fn get_local(&self, kind: &Kind, namespace: Option<&str>, name: &str) -> Result<Object, Status> {
        self.read(kind, namespace, name, Consistency::Local).await
    }

    async fn read(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        consistency: Consistency,
    ) -> Result<Object, Status> {
        if Self::is_view(kind) {
            let found = self.components().await.into_iter().find(|component| meta::name(component) == name);
            return found.ok_or_else(|| Status::not_found(kind, name));
        }
        match self.key_value(kind, namespace, name, consistency).await? {
            Some(kv) => codec::decode(kind, &kv),
            None => Err(Status::not_found(kind, name)),
        }
    }

    pub(super) async fn key_value(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        name: &str,
        consistency: Consistency,
    ) -> Result<Option<KeyValue>, Status> {
        let key = codec::key(kind, namespace, name);
        match self.store.get(&key, consistency).await.map_err(codec::store_status)?.0 {
            Some(kv) => self.one_in_version(kind, kv).await.map(Some),
            None => Ok(None),
        }
    }

    /// Lists the objects of a kind, in one namespace or in all.
    // Not `async`, so that it is compiled once here instead of in each caller.
    pub fn list<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: Option<&'a str>,
        options: &'a ListOptions,
    ) -> BoxFuture<'a, Result<ObjectList, Status>> {
        Box::pin(self.list_all(kind, namespace, options))
    }

    async fn list_all(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        options: &ListOptions,
    ) -> Result<ObjectList, Status> {
        if Self::is_view(kind) {
            let mut items = self.components().await;
            items.retain(|component| options.label.matches(None) && options.field.matches(component));
            return Ok(ObjectList { items, resource_version: self.store.revision(), ..ObjectList::default() });
        }
        let mut items = Vec::new();
        let mut take = |kv: &KeyValue| {
            let object = options.selected(kind, kv);
            let is_taken = object.is_some();
            items.extend(object);
            is_taken
        };
        let list = self.select(kind, namespace, options, &mut take).await?;
        Ok(ObjectList { items, ..list })
    }

    /// Like [`Registry::list`], for callers that decode the objects themselves. The returned list has no items.
    pub(super) fn select<'a>(
        &'a self,
        kind: &'a Kind,
        namespace: Option<&'a str>,
        options: &'a ListOptions,
        take: &'a mut dyn Collector,
    ) -> BoxFuture<'a, Result<ObjectList, Status>> {
        Box::pin(self.pages(kind, namespace, options, take))
    }

    async fn pages(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        options: &ListOptions,
        take: &mut dyn Collector,
    ) -> Result<ObjectList, Status> {
        let prefix = codec::prefix(kind, namespace);
        let mut begun = Timestamp::now().as_second();
        let (consistency, mut revision) = self.freshness(options).await?;
        let mut range = match options.field.required("metadata.name") {
            Some(name) if namespace.is_some() || !kind.namespaced => {
                let key = codec::key(kind, namespace, name);
                RangeRequest { end: format!("{key}\0"), start: key, ..RangeRequest::default() }
            }
            _ => RangeRequest::prefix(&prefix),
        };
        if !options.continue_token.is_empty() {
            let token = parse_continue(&options.continue_token)?;
            range.start = format!("{}{}", kind.storage_prefix(), token.start);
            if !range.start.starts_with(&prefix) {
                return Err(invalid_continue("continue key is not valid: it belongs to another list"));
            }
            range.end = prefix_end(&prefix);
            revision = u64::try_from(token.rv).ok();
            if let Some(first) = revision {
                begun = token.at;
                // The first page may have come from a server that is ahead of this one.
                self.reach(first).await?;
            }
        }
        let selective = options.is_selective();
        let mut list = ObjectList::default();
        let mut found = 0;
        loop {
            range.revision = revision;
            range.limit = match (options.limit, selective) {
                (0, _) => 0,
                (limit, false) => limit - found,
                (_, true) => SELECT_CHUNK_KEYS,
            };
            let mut result = self
                .store
                .range(range.clone(), consistency)
                .await
                .map_err(|e| list_status(e, !options.continue_token.is_empty()))?;
            result.kvs = self.in_version(kind, result.kvs).await?;
            // All pages are read at the revision of the first, so that the list is consistent.
            revision = Some(result.revision);
            list.resource_version = result.revision;
            if !selective {
                take.reserve(&result.kvs);
            }
            let mut taken = 0;
            for kv in &result.kvs {
                taken += 1;
                if !codec::may_be_selected(kind, &options.field, kv) {
                    continue;
                }
                if take.offer(kv) {
                    found += 1;
                    if options.limit != 0 && found == options.limit {
                        break;
                    }
                }
            }
            let more = result.more || taken < result.kvs.len();
            let Some(last) = result.kvs[..taken].last().filter(|_| more).map(|kv| &*kv.key) else { return Ok(list) };
            if found == options.limit {
                let start = format!("{}\0", last.strip_prefix(&kind.storage_prefix()).unwrap_or(last));
                list.continue_token = render_continue(result.revision, start, begun)?;
                list.remaining = (!selective).then(|| result.count.saturating_sub(taken) as u64);
                return Ok(list);
            }
            range = range.after(last);
        }
    }

    /// The number of stored objects of a kind in a namespace. Unlike a list, it needs no conversion webhook.
    pub(super) async fn stored_count(&self, kind: &Kind, namespace: &str, at: &ListOptions) -> Result<usize, Status> {
        let (consistency, revision) = self.freshness(at).await?;
        let range = RangeRequest { revision, limit: 1, ..RangeRequest::prefix(&codec::prefix(kind, Some(namespace))) };
        Ok(self.store.range(range, consistency).await.map_err(|error| list_status(error, false))?.count)
    }

    /// Lists a built-in kind from the local replica, decoding only the fields that [`ObjectWatch::in_outline`] keeps.
    /// Yields to other tasks periodically.
    ///
    /// [`ObjectWatch::in_outline`]: super::ObjectWatch::in_outline
    pub async fn outlines(&self, kind: &Kind) -> Result<ObjectList, Status> {
        let range = RangeRequest::prefix(&codec::prefix(kind, None));
        let stored = self.store.range(range, Consistency::Local).await.map_err(codec::store_status)?;
        let mut list = ObjectList { resource_version: stored.revision, ..ObjectList::default() };
        for some in stored.kvs.chunks(SELECT_CHUNK_KEYS) {
            for kv in some {
                match codec::outline_at(kv, kv.mod_revision) {
                    Ok(outline) => list.items.push(outline),
                    Err(status) => tracing::error!(%status, "skipped an object that cannot be decoded"),
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(list)
    }

    /// Translates `resourceVersion` and `resourceVersionMatch` into a read consistency and a revision.
    async fn freshness(&self, options: &ListOptions) -> Result<(Consistency, Option<u64>), Status> {
        let given = options.resource_version.as_str();
        if given.is_empty() {
            return match options.version_match {
                Some(_) => Err(match_without_version()),
                None => Ok((Consistency::Linearizable, None)),
            };
        }
        let version = parse_resource_version(given)?;
        if !options.continue_token.is_empty() && version != 0 {
            return Err(Status::bad_request("specifying resource version is not allowed when using continue"));
        }
        match options.version_match {
            Some(VersionMatch::Exact) if version == 0 => Err(exact_zero()),
            Some(VersionMatch::Exact) => {
                self.reach(version).await?;
                Ok((Consistency::Local, Some(version)))
            }
            _ => {
                self.reach(version).await?;
                Ok((Consistency::Local, None))
            }
        }
    }

    /// Waits until this server has applied `version`.
    ///
    /// # Errors
    /// 504 if that takes more than three seconds, as in Kubernetes.
    pub async fn reach(&self, version: u64) -> Result<(), Status> {
        if self.store.revision() >= version {
            return Ok(());
        }
        let deadline = tokio::time::Instant::now() + FUTURE_REVISION_WAIT;
        while self.store.revision() < version {
            if tokio::time::Instant::now() >= deadline {
                return Err(Status::resource_version_too_large(version, self.store.revision()));
            }
            tokio::time::sleep(FUTURE_REVISION_POLL).await;
        }
        Ok(())
    }
}

/// Parses a `resourceVersion` parameter.
pub fn parse_resource_version(text: &str) -> Result<u64, Status> {
    text.parse().map_err(|_| {
        Status::bad_request(format!(
            "invalid resource version: resourceVersion: Invalid value: {text:?}: strconv.ParseUint: parsing {text:?}: invalid syntax"
        ))
    })
}

fn list_options_invalid(reason: &str, message: &str) -> Status {
    let cause =
        Cause { reason: reason.to_owned(), message: message.to_owned(), field: "resourceVersionMatch".to_owned() };
    Status::invalid_kind("meta.k8s.io", "ListOptions", "", vec![cause])
}

fn match_without_version() -> Status {
    list_options_invalid(
        "FieldValueForbidden",
        "Forbidden: resourceVersionMatch is forbidden unless resourceVersion is provided",
    )
}

fn exact_zero() -> Status {
    list_options_invalid(
        "FieldValueForbidden",
        "Forbidden: resourceVersionMatch \"exact\" is forbidden for resourceVersion \"0\"",
    )
}

fn list_status(error: StoreError, continued: bool) -> Status {
    match error {
        StoreError::Compacted { .. } if continued => continue_too_old(),
        other => codec::store_status(other),
    }
}

fn continue_too_old() -> Status {
    Status::expired(
        "The provided continue parameter is too old to display a consistent list result. You can start a new list without the \
         continue parameter, or use the continue token in this response to retrieve the remainder of the results. Continuing with \
         the provided token results in an inconsistent list - objects that were created, modified, or deleted between the time the \
         first chunk was returned and now may show up in the list.",
    )
}

fn invalid_continue(why: &str) -> Status {
    Status::bad_request(format!("invalid continue token: {why}"))
}

fn parse_continue(token: &str) -> Result<ContinueToken, Status> {
    let bytes = TOKEN.decode(token).map_err(|e| invalid_continue(&format!("continue key is not valid: {e}")))?;
    let parsed: ContinueToken = serde_json::from_slice(&bytes).map_err(|e| {
        let why = match bytes.first() {
            Some(first) if *first != b'{' => {
                format!("invalid character '{}' looking for beginning of value", char::from(*first))
            }
            _ => e.to_string(),
        };
        invalid_continue(&format!("continue key is not valid: {why}"))
    })?;
    if parsed.v != CONTINUE_VERSION || parsed.rv == 0 || parsed.rv < NOW || parsed.start.is_empty() {
        return Err(invalid_continue(
            "continue key is not valid: incorrect encoded start resourceVersion (version meta.k8s.io/v1)",
        ));
    }
    Ok(parsed)
}

/// Rejects a continue token that has expired. Malformed tokens are left for [`Registry::list`] to reject.
///
/// # Errors
/// 410. [`continue_now`] returns a token with which the client can continue.
pub fn check_continue_age(token: &str, now: Timestamp) -> Result<(), Status> {
    match parse_continue(token) {
        Ok(token) if token.at != 0 && now.as_second().saturating_sub(token.at) > CONTINUE_MAX_S => {
            Err(continue_too_old())
        }
        _ => Ok(()),
    }
}

/// Returns a token that continues an expired list from the current state, so later pages may include newer writes.
/// Returns `None` for a malformed token.
pub fn continue_now(token: &str) -> Option<String> {
    render(NOW, parse_continue(token).ok()?.start, 0).ok()
}

fn render_continue(revision: u64, start: String, at: i64) -> Result<String, Status> {
    render(i64::try_from(revision).unwrap_or(i64::MAX), start, at)
}

fn render(rv: i64, start: String, at: i64) -> Result<String, Status> {
    let token = ContinueToken { v: CONTINUE_VERSION.to_owned(), rv, start, at };
    let json = serde_json::to_vec(&token).map_err(Status::internal)?;
    Ok(TOKEN.encode(json))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::{Cluster, config_map};

    #[test]
    fn continue_token_pins_revision_for_five_minutes_then_reads_latest() {
        let first = Timestamp::from_second(1_700_000_000).unwrap();
        let after = |seconds| Timestamp::from_second(first.as_second() + seconds).unwrap();
        let token = render_continue(7, "default/a\0".to_owned(), first.as_second()).unwrap();
        assert_eq!(check_continue_age(&token, after(300)), Ok(()));
        assert_eq!(check_continue_age(&token, after(301)).map_err(|status| status.code), Err(410));
        let rest = continue_now(&token).unwrap();
        assert_eq!(check_continue_age(&rest, after(301)), Ok(()));
        assert_eq!(check_continue_age("", first), Ok(()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn cached_list_continues_on_a_lagging_server() {
        let cluster = Cluster::start().await;
        let (kind, next) = (cluster.kind("configmaps"), cluster.registry.store().revision() + 1);
        let token = render_continue(next, "default/a\0".to_owned(), Timestamp::now().as_second()).unwrap();
        let options = ListOptions { continue_token: token, ..ListOptions::local() };
        let rest = cluster.registry.list(&kind, Some("default"), &options);
        let (rest, made) = tokio::join!(rest, cluster.create(config_map("b", json!({}))));
        assert_eq!(rest.unwrap().items, [made.unwrap()]);
        cluster.end().await;
    }
}

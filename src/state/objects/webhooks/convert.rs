//! Converts custom resources between versions with their definition's conversion webhook.
//!
//! Objects are stored in the definition's storage version. An object in an earlier storage version is converted on its
//! next write. This module costs nothing for built-in kinds, or if the versions differ only in name.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use serde_json::json;

use super::in_time;
use crate::{Registry, codec};
use phalanx_api::cause::Cause;
use phalanx_api::managed::Views;
use phalanx_api::stored::Canonical;
use phalanx_api::webhook::conversion::Conversion;
use phalanx_api::{Kind, Object, Status, meta};
use phalanx_store::{KeyValue, WatchBatch, WatchEventKind};

/// The timeout for one conversion request, as in Kubernetes.
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of objects in one conversion request.
const BATCH_OBJECTS_MAX: usize = 500;
/// The maximum size of one conversion request, unless a single object is larger.
const BATCH_BYTES_MAX: usize = 2 * 1024 * 1024;

pub(super) fn conversion_of(kind: &Kind) -> Option<&Conversion> {
    kind.custom.as_ref()?.conversion.as_ref()
}

impl Registry {
    /// Converts stored values to the version of `kind`.
    ///
    /// # Errors
    /// 500 if the webhook fails.
    pub(crate) async fn in_version(&self, kind: &Kind, kvs: Vec<KeyValue>) -> Result<Vec<KeyValue>, Status> {
        match conversion_of(kind) {
            Some(conversion) => self.converted(kind, conversion, kvs).await,
            None => Ok(kvs),
        }
    }

    /// Not `async`, so that it is compiled once here instead of in each caller.
    fn converted<'a>(
        &'a self,
        kind: &'a Kind,
        conversion: &'a Conversion,
        kvs: Vec<KeyValue>,
    ) -> BoxFuture<'a, Result<Vec<KeyValue>, Status>> {
        Box::pin(self.convert_stored(kind, conversion, kvs))
    }

    async fn convert_stored(
        &self,
        kind: &Kind,
        conversion: &Conversion,
        mut kvs: Vec<KeyValue>,
    ) -> Result<Vec<KeyValue>, Status> {
        let version = kind.api_version();
        let foreign = kvs.iter().enumerate().filter_map(|(at, kv)| {
            if Canonical::parse(&kv.value).is_some_and(|object| object.is_in_version(kind)) {
                return None;
            }
            // Corrupt values are reported when they are decoded.
            let object: Object = serde_json::from_slice(&kv.value).ok()?;
            (meta::api_version(&object) != version).then_some((at, object))
        });
        let (places, objects): (Vec<usize>, Vec<Object>) = foreign.unzip();
        let made = self.convert(conversion, &objects, &version).await?;
        for (at, object) in places.into_iter().zip(made) {
            kvs[at].value = serde_json::to_vec(&object).map_err(Status::internal)?.into();
        }
        Ok(kvs)
    }

    /// Like [`Registry::in_version`], for one value.
    pub(crate) async fn one_in_version(&self, kind: &Kind, kv: KeyValue) -> Result<KeyValue, Status> {
        if conversion_of(kind).is_none() {
            return Ok(kv);
        }
        let key = kv.key.clone();
        let made = self.in_version(kind, vec![kv]).await?.pop();
        made.ok_or_else(|| Status::internal(format!("{key} was lost during version conversion")))
    }

    /// Like [`Registry::in_version`], for a batch of watch events.
    pub(crate) async fn batch_in_version(&self, kind: &Kind, mut batch: WatchBatch) -> Result<WatchBatch, Status> {
        let mut kvs = Vec::new();
        for event in &batch.events {
            kvs.extend(event.prev.clone());
            kvs.extend((event.kind == WatchEventKind::Put).then(|| event.kv.clone()));
        }
        let mut made = self.in_version(kind, kvs).await?.into_iter();
        // Put the values back in the order in which they were taken.
        for event in &mut batch.events {
            if event.prev.is_some() {
                event.prev = made.next();
            }
            if event.kind == WatchEventKind::Put
                && let Some(kv) = made.next()
            {
                event.kv = kv;
            }
        }
        Ok(batch)
    }

    /// The bytes to store for an object of this kind.
    ///
    /// # Errors
    /// As [`codec::encode`] and [`Registry::in_version`].
    pub(crate) async fn encode(&self, kind: &Kind, object: &Object) -> Result<Bytes, Status> {
        match conversion_of(kind).filter(|conversion| conversion.stored != kind.api_version()) {
            None => codec::encode(kind, object),
            Some(conversion) => {
                let made = Box::pin(self.convert(conversion, std::slice::from_ref(object), &conversion.stored)).await?;
                codec::encode(kind, made.first().unwrap_or(object))
            }
        }
    }

    /// Converts the objects that an apply needs in the versions in which other managers own fields.
    ///
    /// # Errors
    /// As [`Registry::as_version`].
    pub(crate) async fn show(&self, missing: Vec<(Object, String)>, views: &mut Views) -> Result<(), Status> {
        for (object, version) in missing {
            let other = json!({"apiVersion": version, "kind": object["kind"]});
            let view = match (self.kind_of(&object), self.kind_of(&other)) {
                (Some(from), Some(to)) => {
                    let made = self.as_version(&from, &to, &object).await?;
                    Some((to, made))
                }
                _ => None,
            };
            views.learn(object, version, view);
        }
        Ok(())
    }

    /// Calls the definition's webhook to convert objects to another version.
    pub(super) async fn convert(
        &self,
        conversion: &Conversion,
        objects: &[Object],
        version: &str,
    ) -> Result<Vec<Object>, Status> {
        let mut made = Vec::with_capacity(objects.len());
        let sizes: Vec<usize> = objects.iter().map(|object| object.to_string().len()).collect();
        let began = Instant::now();
        for portion in portions(&sizes) {
            in_time(began)?;
            let asked = &objects[portion];
            let failed = |why: String| {
                let (version, kind) =
                    asked.first().map_or(("", ""), |first| (meta::api_version(first), meta::kind(first)));
                Status::server_error(format!("conversion webhook for {version}, Kind={kind} {why}"))
                    .caused_by(Cause::ConversionFailed)
            };
            let Some(webhooks) = &self.webhooks else {
                return Err(failed("failed: this program cannot call webhooks".to_owned()));
            };
            let uid = uuid::Uuid::new_v4().to_string();
            let converter = &conversion.converter;
            let question = serde_json::to_vec(&converter.question(asked, version, &uid)).map_err(Status::internal)?;
            let answer =
                webhooks.caller.call(&converter.client, question.into(), CONVERSION_TIMEOUT).await.map_err(|why| {
                    failed(format!(
                        "failed: Post \"{}?timeout={}s\": {why}",
                        converter.client.url(),
                        CONVERSION_TIMEOUT.as_secs()
                    ))
                })?;
            made.extend(converter.answer(asked, version, &uid, &answer).map_err(failed)?);
        }
        Ok(made)
    }
}

/// Splits objects with these sizes into conversion requests.
fn portions(sizes: &[usize]) -> Vec<Range<usize>> {
    let (mut portions, mut start, mut bytes) = (Vec::new(), 0, 0);
    for (at, size) in sizes.iter().enumerate() {
        if at > start && (at - start == BATCH_OBJECTS_MAX || bytes + size > BATCH_BYTES_MAX) {
            portions.push(start..at);
            (start, bytes) = (at, 0);
        }
        bytes += size;
    }
    if start < sizes.len() {
        portions.push(start..sizes.len());
    }
    portions
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conversion_batch_is_bounded_by_count_and_size() {
        assert!(portions(&[]).is_empty());
        assert_eq!(
            portions(&[1; BATCH_OBJECTS_MAX + 1]),
            [0..BATCH_OBJECTS_MAX, BATCH_OBJECTS_MAX..BATCH_OBJECTS_MAX + 1]
        );
        let large = BATCH_BYTES_MAX + 1;
        assert_eq!(portions(&[1, large, 1, 1]), [0..1, 1..2, 2..4]);
    }
}

//! Responses that list objects. A large list is encoded chunk by chunk while its client reads, so that it takes little
//! memory however large it is.
//!
//! Protobuf states the length of a list before its items, which are therefore encoded twice. Called by `resources`.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::{StreamExt, stream};
use serde_json::Value;

use super::negotiate::{Encoding, Form, View, head_of_list, tail_of_list};
use super::{protobuf, respond};
use phalanx_api::table::ListMeta;
use phalanx_api::{Kind, Status, read_parts, to_protobuf, to_text, write_number, write_part};
use phalanx_objects::{ListOptions, ObjectList, Registry, Selection};

/// Up to this stored size, a list is sent as one body of known length.
pub const WHOLE_BYTES_MAX: usize = 1 << 20;

/// The length of the signature before a protobuf envelope.
const SIGNATURE_BYTES: usize = 4;
/// The protobuf tag of an envelope's type.
const TYPE_TAG: u32 = 1;
/// The protobuf tag of an envelope's content, and also of a list's items.
const CONTENT_TAG: u32 = 2;
/// The protobuf wire type of a nested message.
const LENGTH_DELIMITED: u8 = 2;

/// Marks a response as a streamed list. Unlike other streams, it may be compressed.
#[derive(Clone)]
pub struct Streamed;

/// How a request wants its list.
pub struct Listing {
    pub kind: Arc<Kind>,
    pub form: Form,
    pub as_protobuf: bool,
    /// [`WHOLE_BYTES_MAX`], or more if the response will be indented or audited.
    pub whole_bytes_max: usize,
}

impl Listing {
    /// Reads a list, and responds with it.
    pub async fn read(
        self,
        registry: &Registry,
        namespace: Option<&str>,
        options: &ListOptions,
    ) -> Result<Response, Status> {
        let mut text = self.form.is_text(&self.kind).then(|| head_of_list(&self.kind).into_bytes());
        let (list, large) =
            registry.list_bounded(&self.kind, namespace, options, self.whole_bytes_max, text.as_mut()).await?;
        if let Some(selection) = large {
            drop(text);
            return self.stream(list, selection).await;
        }

        let Some(mut text) = text else { return Ok(self.whole(list)) };
        text.extend_from_slice(self.tail(&list).as_bytes());
        Ok(respond::of(200, respond::JSON, text))
    }

    /// Responds with objects that are already selected.
    pub async fn send(self, list: ObjectList, selection: Selection) -> Result<Response, Status> {
        match selection.bytes() > self.whole_bytes_max {
            true => self.stream(list, selection).await,
            false => Ok(self.whole(ObjectList { items: selection.objects(&self.kind), ..list })),
        }
    }

    fn whole(&self, list: ObjectList) -> Response {
        respond::value(200, self.form.encoding, &self.shown(list))
    }

    async fn stream(self, list: ObjectList, mut selection: Selection) -> Result<Response, Status> {
        let mut empty = self.shown(list.clone());
        if let Some(envelope) = self.as_protobuf.then(|| to_protobuf(&empty)).flatten() {
            let mut items_bytes = 0;
            while let Some(chunk) = self.next_protobuf(&mut selection) {
                items_bytes += chunk?.len();
                tokio::task::yield_now().await;
            }
            selection.rewind();

            let head = protobuf_head(&envelope, items_bytes)?;
            return Ok(streamed(protobuf::MEDIA_TYPE, head, move || self.next_protobuf(&mut selection), String::new()));
        }

        if self.form.is_text(&self.kind) {
            let head = head_of_list(&self.kind).into_bytes();
            let tail = self.tail(&list);
            let items = with_commas(move || selection.next_text(&self.kind).map(Ok));
            return Ok(streamed(respond::JSON, head, items, tail));
        }

        // The items become the last field.
        let field = if matches!(self.form.view, View::Table { .. }) { "rows" } else { "items" };
        if let Some(fields) = empty.as_object_mut() {
            fields.remove(field);
        }

        if self.form.encoding == Encoding::Yaml {
            let head = [yaml(&empty)?, format!("{field}:\n").into_bytes()].concat();
            let items = move || Some(yaml(&self.next_shown(&mut selection)?[field]));
            return Ok(streamed("application/yaml", head, items, String::new()));
        }

        let head = [b"{", &*json_inside(&empty)?, format!(",\"{field}\":[").as_bytes()].concat();
        let items = with_commas(move || Some(json_inside(&self.next_shown(&mut selection)?[field])));
        Ok(streamed(respond::JSON, head, items, "]}\n".to_owned()))
    }

    /// The next chunk that has items, as a list of its own.
    fn next_shown(&self, selection: &mut Selection) -> Option<Value> {
        let items = std::iter::from_fn(|| selection.next_objects(&self.kind)).find(|items| !items.is_empty())?;
        Some(self.form.list(&self.kind, items, &ListMeta::default()))
    }

    fn next_protobuf(&self, selection: &mut Selection) -> Option<Chunk> {
        self.next_shown(selection).map(|list| protobuf_items(&list))
    }

    fn shown(&self, mut list: ObjectList) -> Value {
        let items = std::mem::take(&mut list.items);
        self.form.list(&self.kind, items, &metadata_of(&list, &list.resource_version.to_string()))
    }

    fn tail(&self, list: &ObjectList) -> String {
        tail_of_list(&self.kind, &metadata_of(list, &list.resource_version.to_string())) + "\n"
    }
}

/// Encoded items. An error aborts the response, so that no client mistakes a part for the whole list.
type Chunk = Result<Vec<u8>, Status>;

fn streamed(
    media_type: &'static str,
    head: Vec<u8>,
    items: impl FnMut() -> Option<Chunk> + Send + 'static,
    tail: String,
) -> Response {
    let chunks = [Ok(head)].into_iter().chain(std::iter::from_fn(items)).chain([Ok(tail.into_bytes())]);
    let chunks = stream::iter(chunks).then(|chunk| async move {
        // A fast client must not keep the thread from other requests.
        tokio::task::yield_now().await;
        chunk.map(Bytes::from).map_err(|status| std::io::Error::other(status.message))
    });

    let mut response = respond::of(200, media_type, Body::from_stream(chunks));
    response.extensions_mut().insert(Streamed);
    response
}

fn with_commas(mut items: impl FnMut() -> Option<Chunk>) -> impl FnMut() -> Option<Chunk> {
    let mut has_items = false;
    move || {
        let mut chunk = items()?;
        if let Ok(text) = &mut chunk
            && !text.is_empty()
            && std::mem::replace(&mut has_items, true)
        {
            text.insert(0, b',');
        }
        Some(chunk)
    }
}

/// An array or object without its brackets.
fn json_inside(value: &Value) -> Chunk {
    let mut text = to_text(value).map_err(Status::internal)?;
    text.pop();
    text.remove(0);
    Ok(text)
}

fn yaml(value: &Value) -> Chunk {
    serde_saphyr::to_string(value).map(String::into_bytes).map_err(Status::internal)
}

/// Rewrites the envelope of an empty list, so that `items_bytes` of items can follow it.
fn protobuf_head(envelope: &[u8], items_bytes: usize) -> Chunk {
    let metadata = part_of(envelope, CONTENT_TAG)?;
    let mut head = envelope[..SIGNATURE_BYTES].to_vec();
    write_part(TYPE_TAG, part_of(envelope, TYPE_TAG)?, &mut head);

    // The start of a nested message differs from an integer field only in its wire type.
    let key_at = head.len();
    write_number(CONTENT_TAG, (metadata.len() + items_bytes) as u64, &mut head);
    head[key_at] |= LENGTH_DELIMITED;

    head.extend_from_slice(metadata);
    Ok(head)
}

fn protobuf_items(list: &Value) -> Chunk {
    let envelope = to_protobuf(list).ok_or_else(|| Status::internal("the list has no protobuf form"))?;
    let mut items = Vec::with_capacity(envelope.len());
    for (tag, item) in read_parts(part_of(&envelope, CONTENT_TAG)?)? {
        if tag == CONTENT_TAG {
            write_part(tag, item, &mut items);
        }
    }
    Ok(items)
}

fn part_of(envelope: &[u8], tag: u32) -> Result<&[u8], Status> {
    let parts = read_parts(&envelope[SIGNATURE_BYTES..])?;
    Ok(parts.into_iter().find(|part| part.0 == tag).unwrap_or_default().1)
}

fn metadata_of<'a>(list: &'a ObjectList, version: &'a str) -> ListMeta<'a> {
    ListMeta { resource_version: version, continue_token: &list.continue_token, remaining_item_count: list.remaining }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use axum::http::header::CONTENT_TYPE;
    use http_body_util::BodyExt;
    use phalanx_api::{IncludeObject, Kinds, LabelSelector};
    use phalanx_objects::{DeleteOptions, WriteOptions};
    use serde_json::json;
    use tokio::sync::Semaphore;

    use super::*;
    use crate::compress;

    async fn body(response: Response) -> Bytes {
        response.into_body().collect().await.unwrap().to_bytes()
    }

    /// The content of a response, regardless of the order of its fields.
    async fn content(response: Response) -> Value {
        let media_type = response.headers()[CONTENT_TYPE].clone();
        let body = body(response).await;
        match media_type.to_str().unwrap() {
            respond::JSON => serde_json::from_slice(&body).unwrap(),
            protobuf::MEDIA_TYPE => {
                let mut parts = read_parts(part_of(&body, CONTENT_TAG).unwrap()).unwrap();
                parts.sort_by_key(|part| part.0);
                json!([body[..SIGNATURE_BYTES], part_of(&body, TYPE_TAG).unwrap(), parts])
            }
            _ => serde_saphyr::from_slice(&body).unwrap(),
        }
    }

    #[tokio::test]
    async fn a_streamed_list_equals_the_whole_one_in_every_form() {
        let dir = tempfile::tempdir().unwrap();
        let store = phalanx_store::store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let kind = registry.kinds().by_kind("", "v1", "ConfigMap").unwrap();
        let namespace = Some("default");
        for number in 0..12 {
            let metadata = json!({"name": format!("m{number}"), "labels": {"part": (number % 3).to_string()}});
            let data = json!({"long": "x".repeat(40_000), "lines": "a\n b\n\n"});
            let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
            registry.create(kind, namespace, map, &WriteOptions::default()).await.unwrap();
        }

        let now = jiff::Timestamp::now();
        let plain = Form { view: View::Whole, encoding: Encoding::Json, include: IncludeObject::Metadata, now };
        let listing =
            |form, as_protobuf, whole_bytes_max| Listing { kind: kind.clone(), form, as_protobuf, whole_bytes_max };
        let all = ListOptions::default();
        let some = ListOptions { label: LabelSelector::parse("part!=1").unwrap(), ..all.clone() };
        // A second page, because the token of a first one contains the time.
        let first = registry.list(kind, namespace, &ListOptions { limit: 1, ..all.clone() }).await.unwrap();
        let page = ListOptions { limit: 9, continue_token: first.continue_token, ..all.clone() };
        for view in [View::Whole, View::Table { beta: false }, View::Metadata { beta: false }] {
            for (encoding, as_protobuf) in [(Encoding::Json, false), (Encoding::Json, true), (Encoding::Yaml, false)] {
                for options in [&some, &page] {
                    let form = Form { view, encoding, ..plain };
                    let read = |bytes_max| listing(form, as_protobuf, bytes_max).read(&registry, namespace, options);
                    let streamed = read(100_000).await.unwrap();
                    let mut whole = read(WHOLE_BYTES_MAX).await.unwrap();
                    if as_protobuf {
                        whole = protobuf::answer(whole).await;
                    }

                    assert!(streamed.extensions().get::<Streamed>().is_some());
                    assert!(whole.extensions().get::<Streamed>().is_none());
                    assert!(content(streamed).await == content(whole).await, "{form:?} {as_protobuf} {options:?}");
                }
            }
        }

        // Slow clients get the list as it was, in small chunks, also compressed.
        let read = |bytes_max| listing(plain, false, bytes_max).read(&registry, namespace, &all);
        let whole = body(read(WHOLE_BYTES_MAX).await.unwrap()).await;
        let chunks = read(0).await.unwrap().into_body().into_data_stream();
        let packed = compress::answer(read(0).await.unwrap(), &Semaphore::new(1)).await;
        let (list, deleted) = registry.delete_selected(kind, namespace, &all, &DeleteOptions::default()).await.unwrap();

        let chunks: Vec<Bytes> = chunks.map(Result::unwrap).collect().await;
        assert!(chunks.concat() == whole && chunks.iter().all(|chunk| chunk.len() < whole.len() / 2));
        let mut unpacked = Vec::new();
        flate2::read::GzDecoder::new(&*body(packed).await).read_to_end(&mut unpacked).unwrap();
        assert!(unpacked == whole);
        assert!(body(listing(plain, false, 0).send(list, deleted).await.unwrap()).await == whole);
        store.shutdown().await;
    }
}

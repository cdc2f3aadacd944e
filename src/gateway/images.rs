//! `/phalanx/v1/images`: the images that are loaded into the cluster.
//!
//! ```text
//! GET                            lists them
//! PUT ?upload=ID&offset=BYTES    stores the next piece of an archive; without an ID it starts one and returns its ID
//! POST ?upload=ID&name=NAME      loads the archive; repeat it while the response has `pending: true`
//! DELETE ?name=NAME              removes a name
//! ```
//! Allowed for administrators, and by roles that name the path. A loaded image replaces that name for all namespaces.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Request, State};
use axum::response::Response;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::origin;
use super::request::{Query, body_within};
use super::routes::{Gate, Peer, allowed, answer_value};
use phalanx_api::Status;

pub const PATH: &str = "/phalanx/v1/images";
/// The largest piece of an archive, as for any other request body.
const PIECE_BYTES_MAX: usize = 3 << 20;
const PIECE_TIMEOUT: Duration = Duration::from_secs(120);

/// An authorized request about the images that are loaded into the cluster.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ImageRequest {
    /// Lists the images.
    List,
    /// Stores a piece of an archive. An empty `upload` starts a new one.
    Append { upload: String, offset: u64, bytes: Bytes },
    /// Loads an uploaded archive. `name` replaces the name of its only image, unless it is empty.
    Load { upload: String, name: String },
    /// Removes a name.
    Remove { name: String },
}

pub async fn answer(State(gate): State<Arc<Gate>>, Extension(peer): Extension<Peer>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let answer = async {
        if peer.client.is_some() {
            origin::check(&head)?;
        }
        let verb = head.method.as_str().to_ascii_lowercase();
        let _permit = allowed(&gate, &peer, &head.headers, &verb, PATH).await?;
        let query = Query::parse(head.uri.query());
        let (upload, name) = (query.text("upload").to_owned(), query.text("name").to_owned());
        let request = match verb.as_str() {
            "get" => ImageRequest::List,
            "put" => {
                let offset = u64::try_from(query.number("offset")?.unwrap_or(0));
                let offset = offset.map_err(|_| Status::bad_request("offset must not be negative"))?;
                ImageRequest::Append { upload, offset, bytes: body_within(body, PIECE_BYTES_MAX, PIECE_TIMEOUT).await? }
            }
            "post" => ImageRequest::Load { upload, name },
            "delete" => ImageRequest::Remove { name },
            _ => return Err(Status::method_not_allowed()),
        };
        gate.cluster_view.images(request).await
    };
    answer_value(answer.await)
}

//! `/phalanx/v1/operations/`: the console's operations, which act through [`Own`] with the client's permissions.

use std::sync::Arc;

use async_trait::async_trait;
use axum::Extension;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::Response;
use parking_lot::Mutex;
use phalanx_api::Status;
use phalanx_operations::api::{check_size, warning_text};
use phalanx_operations::{Api, Error};
use serde_json::Value;

use super::own::{self, Own};
use super::routes::{self, Gate, Peer};
use super::{origin, respond};

pub async fn answer(State(gate): State<Arc<Gate>>, Extension(peer): Extension<Peer>, request: Request) -> Response {
    serve(gate, peer, request).await.unwrap_or_else(|status| respond::status(&status))
}

async fn serve(gate: Arc<Gate>, peer: Peer, request: Request) -> Result<Response, Status> {
    let (head, body) = request.into_parts();
    routes::shown(&gate, &peer, &head.headers).await?;
    origin::check(&head)?;

    let caller = Caller { own: Own::new(Arc::clone(&gate), peer, &head.headers), warnings: Mutex::default() };
    gate.operations.answer(Box::new(caller), Request::from_parts(head, body)).await
}

struct Caller {
    own: Own,
    warnings: Mutex<Vec<String>>,
}

#[async_trait]
impl Api for Caller {
    async fn send(&self, request: phalanx_operations::Request<'_>) -> Result<Value, Error> {
        let phalanx_operations::Request { method, path, accept, media_type, body } = request;
        check_size(&body)?;
        let mut request = Request::builder().method(method).uri(path).header(header::ACCEPT, accept);
        if !media_type.is_empty() {
            request = request.header(header::CONTENT_TYPE, media_type);
        }
        let request = request.body(Body::from(body)).map_err(|error| Error::new(format!("{path}: {error}")))?;

        let response = self.own.send(request).await;
        for warning in response.headers().get_all(header::WARNING) {
            self.warnings.lock().extend(std::str::from_utf8(warning.as_bytes()).ok().and_then(warning_text));
        }
        Ok(serde_json::from_slice(&own::body_of(path, response).await?)?)
    }

    fn warn(&self, text: String) {
        self.warnings.lock().push(text);
    }

    fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut *self.warnings.lock())
    }
}

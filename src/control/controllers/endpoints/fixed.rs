//! Slices with fixed names: those of the API Service, and the mirrors of user-written Endpoints.

use k8s_openapi::api::discovery::v1::EndpointSlice;

use crate::writer::Writer;
use phalanx_api::{LabelSelector, Status};
use phalanx_objects::{DeleteOptions, ListOptions};

/// Creates or updates the wanted slices, and deletes the others that `selector` matches in the namespace.
pub async fn write(
    writer: &Writer,
    namespace: Option<&str>,
    selector: &str,
    wanted: &[EndpointSlice],
) -> Result<(), Status> {
    for slice in wanted {
        writer.ensure(slice, same).await?;
    }
    let options = ListOptions {
        label: LabelSelector::parse(selector)?,
        resource_version: "0".to_owned(),
        ..ListOptions::default()
    };
    for slice in writer.registry().api::<EndpointSlice>().list(namespace, &options).await? {
        if !wanted.iter().any(|wanted| wanted.metadata.name == slice.metadata.name) {
            writer.delete(&slice, DeleteOptions::default()).await?;
        }
    }
    Ok(())
}

fn same(a: &EndpointSlice, b: &EndpointSlice) -> bool {
    let meta = |slice: &EndpointSlice| (slice.metadata.labels.clone(), slice.metadata.owner_references.clone());
    (&a.endpoints, &a.ports, meta(a)) == (&b.endpoints, &b.ports, meta(b))
}

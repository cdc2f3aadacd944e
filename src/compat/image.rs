//! The released items of `phalanx_image`.

pub use phalanx_image::{
    Collected, Credentials, DOCUMENT_BYTES_MAX, Disk, IDENTITY_TOKEN, Image, ImageError, ImageService, ImageStore,
    LAYER_BYTES_MAX, LAYER_ENTRIES_MAX, Meter, Progress, PullPolicy, PullRequest, REGISTRY_TOKEN, ReadyImage, Settings,
    Use, Vetted, full_name, pinned, reference, restricts_images,
};

modules! {
    from phalanx_image;
    layout { build }
    load { Loaded, import, load, pack }
    peers { Body, Catalog, Held, Peers }
    pull { Meter, Progress }
    redirects { SendError, anywhere, send }
    service { Collected, Disk, ImageService, PullPolicy, PullRequest, ReadyImage, Settings }
    store { Image, ImageStore, Locked }
    warm { Wanted }
}

pub mod scan {
    pub use phalanx_image::scan::{Finding, Kind, Package, Severity};

    modules! {
        from phalanx_image::scan;
        gate { REPORTS }
        osv { findings }
        packages { Contents, read }
        report { Report, cyclonedx_of, parse }
    }
}

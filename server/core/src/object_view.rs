//! What a user of the console wants to see of a Kubernetes object. The network layer reads it from the request, and
//! `daymark-diagnostics` applies it. It stands here so that the network layer does not depend on the decoder.

/// Which fields of an object are shown. The default hides both kinds.
#[derive(Clone, Copy, Debug, Default)]
pub struct View {
    /// The data of a Secret, and its copies in annotations.
    pub shows_secrets: bool,
    /// `metadata.managedFields`, which `kubectl` also hides.
    pub shows_managed_fields: bool,
}

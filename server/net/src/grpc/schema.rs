//! The protobuf descriptors of the API's messages and services. The descriptors are compiled into the program and
//! decoded on first use. The JSON gateway needs them to convert between JSON and protobuf, and gRPC's reflection
//! service sends them to clients.

use std::sync::LazyLock;

use daymark_api::DESCRIPTORS;
use daymark_core::rpc::Rpc;
use prost_reflect::{DescriptorPool, MethodDescriptor};

/// Returns the descriptors of all `.proto` files of the API.
pub(crate) fn pool() -> &'static DescriptorPool {
    // A test decodes the same descriptors, so this does not fail.
    static POOL: LazyLock<DescriptorPool> =
        LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("descriptors of the build"));
    &POOL
}

/// Returns the descriptor of the method `rpc`. The descriptor gives the request and response types. Returns `None` if
/// the `.proto` files do not declare the method.
pub(crate) fn method(rpc: Rpc) -> Option<MethodDescriptor> {
    pool().get_service_by_name(rpc.service())?.methods().find(|method| method.name() == rpc.method())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_is_described() {
        for rpc in Rpc::ALL {
            assert!(method(*rpc).is_some(), "{rpc:?}");
        }
    }
}

//! The messages and clients of all gRPC services that Daymark serves, with one module for each protobuf package. The
//! server, the client library and the load generator share these types. The crate opens no connections: its clients
//! take a channel from the caller. `tests/generated.rs` generates the code from the files in `proto/`.
//!
//! Field names are those of the `.proto` files, converted to snake case: `peerURLs` becomes `peer_ur_ls`, `dbSize`
//! becomes `db_size`, `grantedTTL` becomes `granted_ttl`, and `ID` becomes `id`.

#![allow(rustdoc::invalid_html_tags, clippy::doc_markdown)]

mod method;
mod secret;

// For the other crates of Daymark; it may change in any release.
#[doc(hidden)]
pub use method::Method;

/// etcd's services and their messages.
pub mod etcdserverpb {
    include!("generated/etcdserverpb.rs");
}

/// Keys, values and events.
pub mod mvccpb {
    include!("generated/mvccpb.rs");
}

/// Users, roles and permissions.
pub mod authpb {
    include!("generated/authpb.rs");
}

/// etcd's lock service.
pub mod v3lockpb {
    include!("generated/v3lockpb.rs");
}

/// etcd's election service.
pub mod v3electionpb {
    include!("generated/v3electionpb.rs");
}

/// Daymark's own services.
pub mod daymark {
    /// The Bookmarks service. A bookmark is a named position in the events of a key range. The cluster stores it, so
    /// that a watch can resume from there. The Load service tells who and what loads a cluster.
    pub mod v1 {
        include!("generated/daymark.v1.rs");
    }
}

/// All of `proto/` as an encoded `FileDescriptorSet`, without comments.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/descriptors.bin");

/// gRPC's own services.
pub mod grpc {
    /// The standard reflection service.
    pub mod reflection {
        /// Version 1 of the reflection service. Version `v1alpha` has the same messages.
        pub mod v1 {
            include!("generated/grpc.reflection.v1.rs");
        }
    }

    /// The standard health service.
    pub mod health {
        /// Version 1 of the health service.
        pub mod v1 {
            include!("generated/grpc.health.v1.rs");
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message;

    use super::*;

    /// The expected bytes were worked out by hand from the field numbers. They must never change.
    #[test]
    fn put_request_has_the_frozen_encoding() {
        let put = etcdserverpb::PutRequest {
            key: Bytes::from_static(b"k"),
            value: Bytes::from_static(b"v"),
            lease: 5,
            prev_kv: true,
            ..Default::default()
        };
        assert_eq!(put.encode_to_vec(), [0x0a, 1, b'k', 0x12, 1, b'v', 0x18, 5, 0x20, 1]);
    }

    #[test]
    fn field_numbers_that_skip_are_kept() {
        let response = etcdserverpb::WatchResponse { events: vec![mvccpb::Event::default()], ..Default::default() };
        assert_eq!(response.encode_to_vec(), [0x5a, 0], "events is 11");
        let compare = etcdserverpb::Compare { range_end: Bytes::from_static(b"z"), ..Default::default() };
        assert_eq!(compare.encode_to_vec(), [0x82, 0x04, 1, b'z'], "range_end is 64");
    }

    #[test]
    fn watch_filters_are_read_packed_and_unpacked() {
        let packed = etcdserverpb::WatchCreateRequest::decode(&[0x2a, 2, 0, 1][..]).expect("packed");
        let unpacked = etcdserverpb::WatchCreateRequest::decode(&[0x28, 0, 0x28, 1][..]).expect("unpacked");
        assert_eq!(packed.filters, [0, 1]);
        assert_eq!(unpacked.filters, packed.filters);
    }

    #[test]
    fn secrets_are_not_printed() {
        let (secret, name) = (|| "hunter2".to_owned(), || "eve".to_owned());
        let (password, hashed_password) = (secret(), secret());
        let printed = [
            format!("{:?}", authpb::User { name: "eve".into(), password: "hunter2".into(), ..Default::default() }),
            format!(
                "{:?}",
                etcdserverpb::AuthUserAddRequest { name: name(), password, hashed_password, ..Default::default() }
            ),
            format!(
                "{:?}",
                etcdserverpb::AuthUserChangePasswordRequest {
                    name: name(),
                    password: secret(),
                    hashed_password: secret()
                }
            ),
            format!("{:?}", etcdserverpb::AuthenticateRequest { name: name(), password: secret() }),
        ];
        for text in printed {
            assert!(text.contains("eve") && !text.contains("hunter2"), "{text}");
        }
        let response = etcdserverpb::AuthenticateResponse { header: None, token: secret() };
        assert!(!format!("{response:?}").contains("hunter2"));
    }

    #[test]
    fn key_value_has_value_before_lease() {
        let kv = mvccpb::KeyValue { value: Bytes::from_static(b"v"), lease: 7, ..Default::default() };
        assert_eq!(kv.encode_to_vec(), [0x2a, 1, b'v', 0x30, 7]);
    }
}

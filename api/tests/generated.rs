//! Generates `src/generated/` from `proto/`, and checks that the committed files are current. They are committed so
//! that users compile no generator. After a change of `proto/`, of this file or of the generator's version, run:
//!
//! ```sh
//! DAYMARK_GENERATED=write cargo test --release -p daymark-api --test generated
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::ffi::OsString;
use std::path::Path;
use std::{env, fs, io};

const COMMITTED: &str = "src/generated";

const FILES: &[&str] = &[
    "authpb/auth.proto",
    "daymark/v1/backup.proto",
    "daymark/v1/bookmarks.proto",
    "daymark/v1/history.proto",
    "daymark/v1/load.proto",
    "daymark/v1/replicas.proto",
    "daymark/v1/tenants.proto",
    "etcdserverpb/rpc.proto",
    "grpc/health/v1/health.proto",
    "grpc/reflection/v1/reflection.proto",
    "grpc/reflection/v1alpha/reflection.proto",
    "mvccpb/kv.proto",
    "v3electionpb/election.proto",
    "v3lockpb/lock.proto",
];

/// Messages that hold a password, its hash or a token. `src/secret.rs` implements `Debug` for them, without the
/// secrets.
const SECRET: &[&str] = &[
    ".authpb.User",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
];

/// prost derives `Eq` and `Hash` for no message that contains a repeated message, as `TenantLayout` does. The other
/// three contain it, and were released with these traits.
const HASHABLE: &[&str] = &["CreateTenantRequest", "Tenant", "TenantLayout", "TenantResponse"];

#[test]
fn the_committed_code_is_current() -> Result<(), Box<dyn Error>> {
    let directory = tempfile::tempdir()?;
    generate(directory.path())?;
    let current = files(directory.path())?;
    if env::var("DAYMARK_GENERATED").is_ok_and(|mode| mode == "write") {
        fs::remove_dir_all(COMMITTED)?;
        fs::create_dir(COMMITTED)?;
        for (name, content) in &current {
            fs::write(Path::new(COMMITTED).join(name), content)?;
        }
    }
    let committed = files(Path::new(COMMITTED))?;
    let names = current.keys().chain(committed.keys());
    let stale: BTreeSet<_> = names.filter(|name| current.get(*name) != committed.get(*name)).collect();
    assert!(stale.is_empty(), "{stale:?} in api/{COMMITTED} are stale: run this test with DAYMARK_GENERATED=write");
    Ok(())
}

fn generate(out: &Path) -> Result<(), Box<dyn Error>> {
    let mut compiler = protox::Compiler::new(["proto"])?;
    compiler.include_imports(true).open_files(FILES)?;
    // The server needs the descriptors for the JSON form of messages, and for clients that ask which services it has.
    fs::write(out.join("descriptors.bin"), compiler.encode_file_descriptor_set())?;
    compiler.include_source_info(true);
    let mut builder = tonic_prost_build::configure();
    for name in HASHABLE {
        // Without a leading dot, the name matches only this message and not those that are declared inside it.
        builder = builder.message_attribute(format!("daymark.v1.{name}"), "#[derive(Eq, Hash)]");
    }
    builder
        .out_dir(out)
        // The server dispatches calls by itself and needs the messages only.
        .build_server(false)
        // Clients bring their own channel.
        .build_transport(false)
        .bytes(".")
        .skip_debug(SECRET)
        .compile_fds(compiler.file_descriptor_set())?;
    // The crate has no module for it, because its messages are those of version 1.
    fs::remove_file(out.join("grpc.reflection.v1alpha.rs"))?;
    Ok(())
}

/// The names and contents of the files in a directory.
fn files(directory: &Path) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    fs::read_dir(directory)?.map(|file| file.and_then(|file| Ok((file.file_name(), fs::read(file.path())?)))).collect()
}

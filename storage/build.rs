//! Compiles what RocksDB calls of ours, with the headers of the RocksDB that is linked.

use std::env;
use std::path::PathBuf;

// Cargo.toml says why these are dependencies.
use {bitflags as _, either as _, regex as _, syn as _};

const SOURCES: [&str; 5] = [
    "src/backend/memtable/bridge.cc",
    "src/backend/rocks/no_waiting.cc",
    "src/backend/rocks/quotas.cc",
    "src/backend/rocks/read_times.cc",
    "src/backend/rocks/tables.cc",
];

fn main() {
    for source in SOURCES {
        println!("cargo:rerun-if-changed={source}");
    }
    if env::var_os("CARGO_FEATURE_ROCKSDB").is_none() {
        return;
    }
    // Said by the build script of the bindings, which bring the source along.
    let bindings = env::var_os("DEP_ROCKSDB_CARGO_MANIFEST_DIR").expect("the bindings say where they are");
    let source = PathBuf::from(bindings).join("rocksdb");
    // What changes the layout of classes must be as the bindings have it.
    cc::Build::new()
        .cpp(true)
        .std("c++23")
        .include(source.join("include"))
        .include(&source)
        .define("NDEBUG", "1")
        .define("HAVE_ALIGNED_NEW", None)
        .define("HAVE_UINT128_EXTENSION", None)
        .define(
            if env::var("CARGO_CFG_TARGET_OS").is_ok_and(|os| os == "macos") { "OS_MACOSX" } else { "OS_LINUX" },
            None,
        )
        .define("ROCKSDB_PLATFORM_POSIX", None)
        .define("ROCKSDB_LIB_IO_POSIX", None)
        .flag_if_supported("-Wno-unused-parameter")
        .files(SOURCES)
        .compile("daymark_rocks");
}

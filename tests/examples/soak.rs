//! Runs the load of a store in long use, and prints its figures as JSON. `harness/bench/soak.py` calls this.
//!
//! Arguments: the endpoints, separated by commas; the quota in bytes; how many times the quota is written.

use daymark_tests::{soak, wire::runtime};
use serde_json::json;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [endpoints, quota_bytes, passes] = &arguments[..] else {
        return Err("usage: soak ENDPOINTS QUOTA PASSES".into());
    };
    let endpoints: Vec<String> = endpoints.split(',').map(str::to_owned).collect();
    let (quota_bytes, passes): (u64, u64) = (quota_bytes.parse()?, passes.parse()?);
    let figures = runtime().block_on(soak::run(&endpoints, quota_bytes, &|written| written >= passes * quota_bytes))?;
    let p99 = figures.p99.iter().map(|(kind, p99)| (kind.to_string(), json!(p99.map(|p99| p99.as_secs_f64() * 1e6))));
    let p99: serde_json::Map<_, _> = p99.collect();
    println!(
        "{}",
        json!({ "size_bytes_max": figures.size_bytes_max, "live_bytes": figures.live_bytes, "p99_us": p99 })
    );
    Ok(())
}

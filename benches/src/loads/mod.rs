//! The workloads of `daymark bench`. Each file has the flags of a sub-command and the function that `cli::run` calls
//! for it. Most define their operation as a `driver::Load`, let the driver repeat it, and return a `Report`.

pub mod kubernetes;
pub mod lease;
pub mod put;
pub mod range;
pub mod stm;
pub mod txn_mixed;
pub mod txn_put;
pub mod updates;
pub mod watch;
pub mod watch_get;
pub mod watch_latency;
pub mod watch_progress;
pub mod watch_resume;

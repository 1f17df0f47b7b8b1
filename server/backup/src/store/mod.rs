//! Reads and writes bytes in a directory or an object store. Nothing here knows what the files mean.

mod answer;
mod aws_variables;
pub mod bucket;
pub mod clouds;
mod parts;
pub mod s3;
pub mod storage;
mod transport;

//! Every public item of the client library of 0.2.0 at its public path: functions and methods with their signatures,
//! fields, variants, and the traits of each type. Each inner module stands for one source file of commit b8c4fd58.
//!
//! This is compiled and never run. Where it no longer compiles, neither do the programs of users: give the item back,
//! beside the new one.

// An import alone proves that a path exists, and nothing calls these functions.
#![allow(dead_code, unused_imports)]

mod high_level;
mod low_level;

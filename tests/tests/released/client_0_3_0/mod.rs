//! The public items that 0.3.0 has added to the client library, in the form of `client_0_2_0`. Each inner module stands
//! for one source file of commit 1eadf87d. This is compiled and never run.

// An import alone proves that a path exists, and nothing calls these functions.
#![allow(dead_code, unused_imports)]

mod high_level;
mod low_level;

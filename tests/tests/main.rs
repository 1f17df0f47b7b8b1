//! The quick tests that span several crates: each feature end to end, the data of the releases, the scripts, and the
//! rules for the sources. They need no root and no program of another project; tests that do are in `tests/system`.

mod features;
mod known_bugs;
mod levels;
mod long_level;
mod openraft;
mod released;
mod shell;
mod tidy;

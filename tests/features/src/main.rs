//! Has no code. Cargo gives a dependency the features that the selected crates ask for, so each selection would compile
//! its own copy of the dependency and of everything above it. This crate asks for all features that any crate or test
//! of the workspace needs, and the scripts add it to every selection. Its one target is never built, so Cargo compiles
//! only what the other selected crates need.

fn main() {}

//! The client library against real members of Daymark and of etcd, with faults between them and the client.

/// Runs each of these functions as a test against Daymark, and as one against etcd.
macro_rules! against_both {
    ($($test:ident),* $(,)?) => {
        mod daymark {
            $(#[tokio::test]
            async fn $test() {
                crate::members::run(crate::members::Program::daymark(), super::$test).await;
            })*
        }

        mod etcd {
            $(#[tokio::test]
            async fn $test() {
                let name = concat!(stringify!($test), " (against etcd)");
                if let Some(etcd) = daymark_tests::etcd::oracle_or_skip(name) {
                    crate::members::run(etcd, super::$test).await;
                }
            })*
        }
    };
}

mod calls;
mod examples;
mod feeds;
mod followers;
mod guards;
// The sources of the links, because the crate `daymark-testing` would compile the server for these tests.
#[path = "../../../testing/src/link.rs"]
mod link;
mod members;
mod recipes;
#[path = "../../../testing/src/relay.rs"]
mod relay;
mod stores;
mod terms;

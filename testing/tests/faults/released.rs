//! Every public item of this crate, as 0.2.0 and 0.3.0 have them. This is compiled and never run. Where it no longer
//! compiles, neither do the tests of users: give the item back, beside the new one.

// Nothing calls these functions.
#![allow(dead_code)]

use std::{fmt::Debug, io};

use daymark_client::{Client, Error};
use daymark_testing::{DelayedWrite, Link, LostAnswer, Server};

async fn server_start() -> io::Result<Server> {
    Server::start().await
}
async fn server_start_with(flags: &[&str]) -> io::Result<Server> {
    Server::start_with(flags).await
}
fn server_endpoint(this: &Server) -> &str {
    Server::endpoint(this)
}
fn server_client(this: &Server) -> Client {
    Server::client(this)
}
fn server_link(this: &Server) -> io::Result<Link> {
    Server::link(this)
}
async fn server_compact(this: &Server) -> Result<i64, Error> {
    Server::compact(this).await
}
async fn server_end_lease(this: &Server, id: i64) -> Result<(), Error> {
    Server::end_lease(this, id).await
}
fn link_endpoint(this: &Link) -> &str {
    Link::endpoint(this)
}
fn link_client(this: &Link) -> Client {
    Link::client(this)
}
fn link_cut(this: &Link) {
    Link::cut(this)
}
fn link_freeze(this: &Link) {
    Link::freeze(this)
}
fn link_restore(this: &Link) {
    Link::restore(this)
}
fn link_lose_answer(this: &Link, text: impl AsRef<[u8]>) -> LostAnswer {
    Link::lose_answer(this, text)
}
fn link_delay_write(this: &Link, text: impl AsRef<[u8]>) -> DelayedWrite {
    Link::delay_write(this, text)
}
async fn delayed_write_deliver(this: DelayedWrite) {
    DelayedWrite::deliver(this).await
}
fn traits()
where
    Server: Debug,
    Link: Debug,
    LostAnswer: Debug + Future<Output = ()>,
    DelayedWrite: Debug,
{
}

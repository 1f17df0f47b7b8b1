//! Transactions whose few bytes would take much memory.

use super::*;

#[test]
fn a_transaction_with_too_many_operations_is_not_decoded() {
    let parts_max = limits::txn_parts_max(Server::options(Server::transport()).txn_ops_max);
    with_server(async |server| {
        let client = server.connect().await;
        let too_many = "etcdserver: too many operations in txn request";
        // The handler of these tests knows no transactions, and returns that error if it is called.
        for (parts, text) in [(parts_max, "etcdserver: not capable"), (parts_max + 1, too_many)] {
            let txn = pb::TxnRequest { success: vec![pb::RequestOp::default(); parts], ..Default::default() };
            assert_eq!(client.call("/etcdserverpb.KV/Txn", &txn).await.text, text, "{parts} parts");
        }
    });
}

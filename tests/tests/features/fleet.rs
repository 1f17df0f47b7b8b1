//! A fleet behind a proxy: a tenant moves between cells, and is split across them.

use daymark_tests::{process::Program, proxy::Proxy};

use super::{connect, members, ok};

const POD: &str = "/registry/pods/default/a";
const SECRET: &str = "/registry/secrets/default/a";

#[tokio::test]
async fn a_proxy_follows_a_move_and_a_split() {
    let directory = members(1).start();
    let cells = ["c0", "c1"].map(|name| {
        let cell = members(1).flags(&["--daymark-proxy-names=*"]).start();
        ok(&directory, &format!("fleet add-cell {name} --at {} --allow-unprotected", cell.endpoint(0)));
        cell
    });
    ok(&directory, "tenant create big --fleet --cell c0");
    let proxy = Proxy::start(&Program::daymark(), &directory.endpoint(0));
    let big = proxy.tenant("big").await;
    big.put(SECRET, "1").await;
    let last = big.put(POD, "1").await;

    ok(&directory, "fleet move big --to c1");
    assert_eq!(big.put(POD, "2").await, last + 1);
    cells[0].ask(0, "tenant show big").expect(1, &["no tenant has the name"]);

    ok(&directory, "fleet split big pods --to c0");
    assert_eq!(big.value(POD).await.as_deref(), Some("2"));
    assert_eq!(big.value(SECRET).await.as_deref(), Some("1"));
    big.put(POD, "3").await;
    assert_eq!(ok(&cells[0], "get /registry/ --prefix --tenant=big.pods"), format!("{POD}\n3\n"));
    assert_eq!(connect(&cells[1], 0).await.tenant("big").value(SECRET).await.as_deref(), Some("1"));
}

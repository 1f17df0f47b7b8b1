//! gRPC's own health service.

use daymark_api::grpc::health::v1 as pb;

use super::*;

#[test]
fn grpc_health_knows_the_empty_service_only() {
    with_server(async |server| {
        let client = server.connect().await;
        let check = |service: &str| pb::HealthCheckRequest { service: service.into() };
        let answer = client.call("/grpc.health.v1.Health/Check", &check("")).await;
        assert_eq!(pb::HealthCheckResponse::decode(answer.body.slice(5..)).expect("message").status, 1);
        let answer = client.call("/grpc.health.v1.Health/Check", &check("x")).await;
        assert_eq!((answer.code, &*answer.text), (5, "unknown service"));
        let answer = client.call("/grpc.health.v1.Health/List", &pb::HealthListRequest {}).await;
        let list = pb::HealthListResponse::decode(answer.body.slice(5..)).expect("message");
        assert_eq!((list.statuses.len(), list.statuses[""].status), (1, 1));
        let mut send = client.send.clone().ready().await.expect("ready");
        let (response, mut stream) =
            send.send_request(Client::head("/grpc.health.v1.Health/Watch", &[]), false).expect("send");
        stream.send_data(frame(&check("x")), true).expect("data");
        let mut body = response.await.expect("headers").into_body();
        assert_eq!(&body.data().await.expect("message").expect("data")[..], b"\0\0\0\0\x02\x08\x03");
    });
}

/// It refuses nearly all requests.
#[test]
fn a_learner_does_not_say_that_it_serves() {
    with_server(async |server| {
        server.seen.learner.store(1, Ordering::SeqCst);
        let client = server.connect().await;
        for method in ["Check", "List", "Watch"] {
            let path = format!("/grpc.health.v1.Health/{method}");
            let answer = client.call(&path, &pb::HealthCheckRequest::default()).await;
            assert_eq!((answer.code, &*answer.text), (9, "etcdserver: rpc not supported for learner"), "{method}");
        }
    });
}

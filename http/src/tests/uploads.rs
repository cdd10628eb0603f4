//! The sender of a refused upload gets its response, which states whether the connection stays open.

use super::Facade;
use super::client::request;

#[tokio::test]
async fn refused_upload_is_drained() {
    let facade = Facade::start().await;
    let body = vec![b'x'; 40 << 20];
    for (target, status) in [("/kv/default/k", 413), ("/kv/none/k", 404), ("/none", 404)] {
        // The client fails if a write does.
        let answer = facade.ask("PUT", target, &[], &body).await;
        assert_eq!(answer.status, status);
    }
}

#[tokio::test]
async fn early_response_has_connection_close() {
    let facade = Facade::start().await;
    for (method, target) in [
        ("PUT", "/kv/none/k"),
        ("PUT", "/none"),
        ("GET", "/health/live"),
    ] {
        let whole = request(method, target, &[], b"value");
        let mut client = facade.client().await;
        for _ in 0..2 {
            client.send(&whole).await;
            assert_eq!(client.answer(false).await.header("connection"), None);
        }
        client.send(&whole[..whole.len() - 1]).await;
        assert_eq!(client.answer(false).await.must("connection"), "close");
    }
}

//! The lifetimes of ServiceAccount tokens.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use phalanx_security::service_account::ISSUER;

use super::*;

#[tokio::test]
async fn only_the_standard_token_of_a_pod_lasts_a_year_and_it_ends_with_the_pod() {
    let cluster = Cluster::start().await;
    let registry = &cluster.registry;
    let mut bound = pod("p");
    bound["spec"]["serviceAccountName"] = "robot".into();
    cluster.create(json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "robot"}})).await.unwrap();
    cluster.create(bound).await.unwrap();

    let mut extended = String::new();
    for (seconds, is_bound, audiences, is_extended) in [
        (3_607, true, vec![], true),
        (3_607, true, vec![ISSUER], true),
        (3_607, true, vec![ISSUER, "vault"], false),
        (3_607, false, vec![], false),
        (3_600, true, vec![], false),
    ] {
        let order = TokenOrder {
            audiences: audiences.into_iter().map(str::to_owned).collect(),
            seconds: Some(seconds),
            pod: is_bound.then(|| ("p".to_owned(), String::new())),
        };
        let issued = registry.issue_token("default", "robot", &order).await.unwrap();
        let payload = URL_SAFE_NO_PAD.decode(issued.token.split('.').nth(1).unwrap()).unwrap();
        let claims: Value = serde_json::from_slice(&payload).unwrap();
        let issued_s = claims["iat"].as_i64().unwrap();

        let life_s = if is_extended { 365 * 86_400 } else { seconds };
        assert_eq!(claims["exp"], issued_s + life_s, "{order:?}");
        assert_eq!(claims["kubernetes.io"]["warnafter"].as_i64(), is_extended.then_some(issued_s + seconds));
        assert_eq!(issued.expires.as_second(), issued_s + seconds, "nodes rotate by this time");
        if is_extended {
            extended = issued.token;
        }
    }

    registry.authenticate(&extended).await.unwrap();
    cluster.delete("pods", "p", DeleteOptions::default()).await.unwrap();
    assert_eq!(code(registry.authenticate(&extended).await), 401);
}

//! Tests against a mock issuer on loopback.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use phalanx_security::service_account::{AccountKey, NamedUid, TokenClaims, TokenSubject};
use phalanx_security::{Authority, NodeRequest};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::AbortOnDropHandle;

use super::token::KeySet;
use super::*;

fn new_key() -> AccountKey {
    AccountKey::from_pem(&AccountKey::generate_pem().unwrap()).unwrap()
}

struct Mock {
    url: String,
    authority: Authority,
    key: Arc<Mutex<AccountKey>>,
    asked: Arc<AtomicUsize>,
    _serving: AbortOnDropHandle<()>,
}

impl Mock {
    async fn start() -> Mock {
        let (authority, request) = (Authority::create("issuer").unwrap(), NodeRequest::generate().unwrap());
        let (names, addresses) = (["localhost".to_owned()], ["127.0.0.1".parse().unwrap()]);
        let issued = authority.sign_node(&request.csr_pem().unwrap(), "issuer", &names, &addresses).unwrap();
        let identity = request.accept(issued);
        let provider = Arc::new(phalanx_sys::tls::provider());
        let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = config.unwrap().with_no_client_auth();
        let config = config.with_single_cert(identity.chain().unwrap(), identity.key().unwrap()).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let (key, asked) = (Arc::new(Mutex::new(new_key())), Arc::new(AtomicUsize::new(0)));
        let (own_url, own_key, own_asked) = (url.clone(), Arc::clone(&key), Arc::clone(&asked));
        let answer = move |request: Request<Incoming>| {
            own_asked.fetch_add(1, Ordering::Relaxed);
            // Redirects to the query, so that a test needs no state here.
            if let ("/redirect", Some(to)) = (request.uri().path(), request.uri().query()) {
                let response = Response::builder().status(302).header("location", to).body(Full::default());
                return std::future::ready(Ok(response.unwrap()));
            }
            // Returns the query to a client that has the access token.
            if request.headers().get("authorization").is_some_and(|value| value == "Bearer access") {
                let query = request.uri().query().unwrap_or_default().to_owned();
                return std::future::ready(Ok(Response::new(Full::new(Bytes::from(query)))));
            }
            let document = match request.uri().path() {
                "/keys" => own_key.lock().published(),
                "/.well-known/openid-configuration" => {
                    json!({"issuer": own_url, "jwks_uri": format!("{own_url}/keys")})
                }
                _ => Value::Null,
            };
            std::future::ready(Ok::<_, Infallible>(Response::new(Full::new(Bytes::from(document.to_string())))))
        };
        let serving = tokio::spawn(async move {
            while let Ok((tcp, _)) = listener.accept().await {
                let (acceptor, answer) = (acceptor.clone(), answer.clone());
                tokio::spawn(async move {
                    let Ok(tls) = acceptor.accept(tcp).await else { return };
                    let connection = hyper::server::conn::http1::Builder::new();
                    drop(connection.serve_connection(TokioIo::new(tls), service_fn(answer)).await);
                });
            }
        });
        Mock { url, authority, key, asked, _serving: AbortOnDropHandle::new(serving) }
    }

    fn issuers(&self, pace: Duration) -> Issuers {
        Issuers::new(config::parse(&configuration(&self.url, self.authority.cert_pem())).unwrap(), pace)
    }

    /// A token for `audience` that expires in `seconds`.
    fn token(&self, audience: &str, seconds: i64) -> String {
        let serviceaccount = NamedUid { name: "a".to_owned(), uid: "u".to_owned() };
        let about = TokenSubject { namespace: "devs".to_owned(), node: None, pod: None, secret: None, serviceaccount };
        let claims = TokenClaims {
            aud: vec![audience.to_owned()],
            exp: Timestamp::now().as_second() + seconds,
            iat: 0,
            iss: self.url.clone(),
            jti: "j".to_owned(),
            about,
            nbf: 0,
            sub: "eve".to_owned(),
        };
        self.key.lock().sign(&claims).unwrap()
    }

    fn asked(&self) -> usize {
        self.asked.load(Ordering::Relaxed)
    }
}

fn configuration(url: &str, authority: &str) -> String {
    let mappings = json!({
        "username": {"claim": "sub", "prefix": "out:"},
        "groups": {"expression": "[claims['kubernetes.io']['namespace']]"},
    });
    let issuer = json!({"url": url, "audiences": ["phalanx"], "certificateAuthority": authority});
    let jwt = [json!({"issuer": issuer, "claimMappings": mappings})];
    let (version, kind) = ("apiserver.config.k8s.io/v1", "AuthenticationConfiguration");
    json!({"apiVersion": version, "kind": kind, "jwt": jwt}).to_string()
}

async fn code(issuers: &Issuers, token: &str) -> u16 {
    issuers.user(token).await.unwrap_err().http_code()
}

#[tokio::test]
async fn known_issuer_token_authenticates_and_keys_are_fetched_once() {
    let mock = Mock::start().await;
    let issuers = mock.issuers(keys::PACE);
    for _ in 0..3 {
        let eve = issuers.user(&mock.token("phalanx", 60)).await.unwrap().unwrap();
        assert_eq!(eve.name, "out:eve");
        assert_eq!(eve.groups, ["devs", "system:authenticated"]);
    }
    assert_eq!(code(&issuers, &mock.token("another", 60)).await, 401);
    assert_eq!(code(&issuers, &mock.token("phalanx", -1)).await, 401);
    // Only the first two documents are fetched. An unknown key does not bypass the rate limit.
    let old = mock.token("phalanx", 60);
    *mock.key.lock() = new_key();
    assert_eq!(code(&issuers, &mock.token("phalanx", 60)).await, 401);
    assert_eq!(mock.asked(), 2);
    assert!(issuers.user(&old).await.unwrap().is_some());

    let unthrottled = mock.issuers(Duration::ZERO);
    assert!(unthrottled.user(&mock.token("phalanx", 60)).await.unwrap().is_some());
    assert_eq!(code(&unthrottled, &old).await, 401, "its key was withdrawn");
    *mock.key.lock() = new_key();
    assert!(unthrottled.user(&mock.token("phalanx", 60)).await.unwrap().is_some(), "a new key is found");
    // Other tokens are left to other authenticators.
    let other = Mock::start().await;
    for foreign in [other.token("phalanx", 60).as_str(), "a.b.c", ""] {
        assert_eq!(unthrottled.user(foreign).await.unwrap(), None);
    }
}

#[tokio::test]
async fn unreachable_or_untrusted_issuer_gives_401() {
    let mock = Mock::start().await;
    let other = Authority::create("other").unwrap();
    let distrusted = config::parse(&configuration(&mock.url, other.cert_pem())).unwrap();
    assert_eq!(code(&Issuers::new(distrusted, keys::PACE), &mock.token("phalanx", 60)).await, 401);

    // This issuer closes every connection.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let closing = async move { while listener.accept().await.is_ok() {} };
    let _closing = AbortOnDropHandle::new(tokio::spawn(closing));
    let silent = Issuers::new(config::parse(&configuration(&url, other.cert_pem())).unwrap(), keys::PACE);
    let (key, asked) = (Arc::clone(&mock.key), Arc::clone(&mock.asked));
    let _serving = AbortOnDropHandle::new(tokio::spawn(async {}));
    let token = Mock { url, authority: other, key, asked, _serving }.token("phalanx", 60);
    assert_eq!(code(&silent, &token).await, 401);
}

#[tokio::test]
async fn healthy_issuer_is_not_refetched_while_another_is_down() {
    let mock = Mock::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let of = |url: &str| config::parse(&configuration(url, mock.authority.cert_pem())).unwrap();
    let issuers = Issuers::new(of(&mock.url).into_iter().chain(of(&url)).collect(), Duration::ZERO);
    let hanging_up = async {
        for _ in 0..4 {
            drop(listener.accept().await.unwrap());
        }
    };
    tokio::select! {
        () = issuers.follow(CancellationToken::new()) => panic!("it has ended"),
        () = hanging_up => {}
    }
    assert!(mock.asked() <= 2, "{} documents", mock.asked());
}

#[tokio::test]
async fn redirects_stay_on_https_and_keep_the_access_token_within_the_origin() {
    let (mock, other) = (Mock::start().await, Mock::start().await);
    let authorities = format!("{}\n{}", mock.authority.cert_pem(), other.authority.cert_pem());
    let keys = Keys::new(&mock.url, "", &authorities, keys::PACE);
    let via = async |to: &str| keys.claim_token(&format!("{}/redirect?{to}", mock.url), Some("access")).await;
    assert_eq!(via("/echo?seen").await.unwrap(), "seen");
    assert_eq!(via(&format!("{}/echo?seen", other.url)).await.unwrap(), "null");
    assert!(via(&other.url.replace("https", "http")).await.unwrap_err().contains("not an https URL"));
}

#[tokio::test]
async fn distributed_groups_must_be_signed_by_a_configured_issuer() {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;

    let mock = Mock::start().await;
    let mut issuers = mock.issuers(keys::PACE);
    // The mock signs only fixed claims, so `jti` stands for the groups.
    issuers.issuers[0].0.groups = Some(config::Mapping::Claim { claim: "jti".to_owned(), prefix: String::new() });
    let (issuer, keys) = &issuers.issuers[0];
    let fetch = async |token: &str| {
        let source = json!({"endpoint": format!("{}/echo?{token}", mock.url), "access_token": "access"});
        let claims = json!({"_claim_names": {"jti": "a"}, "_claim_sources": {"a": source}});
        issuers.fetch_groups(issuer, keys, &claims).await.map_err(|status| status.http_code())
    };
    let good = mock.token("phalanx", 60);
    let (first, second) = tokio::join!(fetch(&good), fetch(&good));
    assert_eq!(first, Ok(Some(("jti".to_owned(), json!("j")))));
    assert_eq!((second, mock.asked()), (first, 3), "two documents for the keys, and one for the groups");
    // Requests that wait for keys do not keep others from fetching their groups.
    let waiting: Vec<_> = std::iter::from_fn(|| keys.place()).collect();
    assert!(fetch(&mock.token("phalanx", 120)).await.is_ok());
    drop(waiting);
    let unsigned = format!("{}.{}", good.rsplit_once('.').unwrap().0, URL_SAFE_NO_PAD.encode([0_u8; 64]));
    for bad in [unsigned, mock.token("another", 60), Mock::start().await.token("phalanx", 60)] {
        assert_eq!(fetch(&bad).await, Err(401));
    }
}

/// The example of RFC 7515, appendix A.2.
#[test]
fn rsa_signatures_match_the_standard() {
    let modulus = "ofgWCuLjybRlzo0tZWJjNiuSfb4p4fAkd_wWJcyQoTbji9k0l8W26mPddxHmfHQp-Vaw-4qPCJrcS2mJPMEzP1Pt0Bm4d4QlL-yRT-SFd2lZS-pCgNMs\
                   D1W_YpRPEwOWvG6b32690r2jZ47soMZo9wGzjb_7OMg0LOL-bSf63kpaSHSXndS5z5rexMdbBYUsLA9e-KXBdQOS-UTo7WTBEMa2R2CapHg665xsmtdV\
                   MTBQY4uDZlxvb3qCo5ZwKh9kG4LT6_I5IhlJH7aGhyxXFvUK-DWNmoudF8NAco9_h9iaGNj8q2ethFkMLs91kzk2PAcDTW9gb54h4FRWyuXpoQ";
    let signed = "eyJhbGciOiJSUzI1NiJ9.eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
    let signature = "cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5jujGbds9uJdbF9CUAr7t1dnZ\
                     cAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0GarZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-e\
                     OkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rqVt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw";
    let key = |name: &str| json!({"kty": "RSA", "kid": name, "n": modulus, "e": "AQAB"});
    let keys = KeySet::of(&json!({"keys": [new_key().published()["keys"][0], key("a")]})).unwrap();
    let verify_token = |text: &str| keys.verify_token(&Token::read(text).unwrap());
    assert_eq!(verify_token(&format!("{signed}.{signature}")), Verification::Good);
    assert_eq!(
        verify_token(&format!("{signed}.{}", signature.replacen('c', "d", 1))),
        Verification::Unknown,
        "it may be a new key's"
    );
    // A token cannot choose its algorithm: {"alg":"none"}, and {"alg":"HS256","kid":"a"}.
    for header in ["eyJhbGciOiJub25lIn0", "eyJhbGciOiJIUzI1NiIsImtpZCI6ImEifQ"] {
        assert_eq!(verify_token(&format!("{header}.e30.")), Verification::Unknown);
    }
    // {"alg":"PS384","kid":"a"} is checked against this key, unless the key names another algorithm.
    let pss = format!("eyJhbGciOiJQUzM4NCIsImtpZCI6ImEifQ.e30.{signature}");
    assert_eq!(verify_token(&pss), Verification::Bad);
    let only = json!({"keys": [{"kty": "RSA", "kid": "a", "alg": "RS512", "n": modulus, "e": "AQAB"}]});
    assert_eq!(KeySet::of(&only).unwrap().verify_token(&Token::read(&pss).unwrap()), Verification::Unknown);
    assert!(KeySet::of(&json!({"keys": [{"kty": "oct", "k": "AA"}]})).is_err());
}

#[test]
fn a_token_with_a_critical_extension_is_rejected() {
    use base64::Engine;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING as ES256, EcdsaKeyPair, KeyPair};

    let random = ring::rand::SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ES256, &random).unwrap();
    let key = EcdsaKeyPair::from_pkcs8(&ES256, pkcs8.as_ref(), &random).unwrap();
    let encode = |bytes: &[u8]| URL_SAFE_NO_PAD.encode(bytes);
    let (x, y) = key.public_key().as_ref()[1..].split_at(32);
    let keys = KeySet::of(&json!({"keys": [{"kty": "EC", "crv": "P-256", "x": encode(x), "y": encode(y)}]})).unwrap();
    let verify_token = |header: Value| {
        let signed = format!("{}.e30", encode(header.to_string().as_bytes()));
        let signature = encode(key.sign(&random, signed.as_bytes()).unwrap().as_ref());
        keys.verify_token(&Token::read(&format!("{signed}.{signature}")).unwrap())
    };
    assert_eq!(verify_token(json!({"alg": "ES256", "other": 1})), Verification::Good);
    assert_eq!(verify_token(json!({"alg": "ES256", "other": 1, "crit": ["other"]})), Verification::Bad);
}

/// Parses a minimal issuer configuration with these changes.
fn with(changes: Value) -> Result<Vec<Issuer>, String> {
    let mut jwt = json!({
        "issuer": {"url": "https://a.example", "audiences": ["phalanx"]},
        "claimMappings": {"username": {"claim": "email", "prefix": ""}},
    });
    for (field, change) in changes.as_object().unwrap() {
        match (jwt[field].as_object_mut(), change) {
            (Some(known), Value::Object(more)) => known.extend(more.clone()),
            _ => jwt[field] = change.clone(),
        }
    }
    let (version, kind) = ("apiserver.config.k8s.io/v1beta1", "AuthenticationConfiguration");
    config::parse(&json!({"apiVersion": version, "kind": kind, "jwt": [jwt]}).to_string())
}

#[test]
fn claims_map_to_a_user_when_all_rules_pass() {
    let rules = json!({
        "claimValidationRules": [{"claim": "hd", "requiredValue": "a"}, {"expression": "claims.level > 2", "message": "too low"}],
        "userValidationRules": [{"expression": "!user.username.startsWith('system:')", "message": "reserved"}],
        "claimMappings": {
            "groups": {"claim": "roles", "prefix": "a:"},
            "uid": {"claim": "sub"},
            "extra": [{"key": "a.example/team", "valueExpression": "claims.team"}],
        },
    });
    let issuers = with(rules).unwrap();
    let of = |changes: Value| {
        let mut claims = json!({
            "aud": "phalanx", "exp": 1_000, "email": "eve@a", "sub": "7", "hd": "a", "level": 3, "roles": ["x", "y"], "team": "t",
        });
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        issuers[0].user(&claims, Timestamp::from_second(999).unwrap())
    };
    let eve = of(json!({})).unwrap();
    assert_eq!((eve.name.as_str(), eve.uid.as_str()), ("eve@a", "7"));
    assert_eq!(eve.groups, ["a:x", "a:y"]);
    assert_eq!(eve.extra["a.example/team"], ["t"]);
    assert_eq!(of(json!({"roles": "z", "aud": ["b", "phalanx"]})).unwrap().groups, ["a:z"]);
    assert_eq!(of(json!({"level": 2})), Err("too low".to_owned()));
    assert_eq!(of(json!({"email": "system:admin"})), Err("reserved".to_owned()));
    for refused in [
        json!({"exp": 999}),
        json!({"exp": null}),
        json!({"nbf": 2_000}),
        json!({"aud": "phalanx2"}),
        json!({"aud": []}),
        json!({"hd": "b"}),
        json!({"hd": null}),
        json!({"level": null}),
        json!({"email": ""}),
        json!({"email": 7}),
        json!({"email_verified": false}),
        json!({"roles": [1]}),
    ] {
        assert!(of(refused.clone()).is_err(), "{refused}");
    }
}

#[test]
fn invalid_config_is_rejected_with_its_location() {
    assert!(with(json!({})).is_ok());
    assert!(with(json!({"issuer": {"egressSelectorType": "controlplane"}})).is_ok());
    for (changes, place) in [
        (json!({"issuer": {"egressSelectorType": "etcd"}}), "jwt[0].issuer.egressSelectorType"),
        (json!({"issuer": {"url": "http://a.example"}}), "jwt[0].issuer.url"),
        (json!({"issuer": {"url": "https://kubernetes.default.svc"}}), "jwt[0].issuer.url"),
        (json!({"issuer": {"audiences": []}}), "jwt[0].issuer.audiences"),
        (json!({"issuer": {"audiences": ["a", "b"]}}), "jwt[0].issuer.audienceMatchPolicy"),
        (json!({"issuer": {"certificateAuthority": "x"}}), "jwt[0].issuer.certificateAuthority"),
        (json!({"claimMappings": {"username": {"claim": "sub"}}}), "jwt[0].claimMappings.username needs a prefix"),
        (json!({"claimMappings": {"username": {}}}), "jwt[0].claimMappings.username"),
        (json!({"claimMappings": {"username": {"expression": "1"}}}), "jwt[0].claimMappings.username"),
        (json!({"claimMappings": {"groups": {"claim": "a", "expression": "claims.a"}}}), "jwt[0].claimMappings.groups"),
        (
            json!({"claimValidationRules": [{"expression": "true", "requiredValue": "a"}]}),
            "jwt[0].claimValidationRules[0] can",
        ),
        (
            json!({"claimMappings": {"username": {"expression": "'a:' + claims.email"}}}),
            "jwt[0].claimMappings.username uses",
        ),
        (json!({"claimValidationRules": [{}]}), "jwt[0].claimValidationRules[0]"),
        (json!({"userValidationRules": [{"expression": "user."}]}), "jwt[0].userValidationRules[0]"),
    ] {
        let why = with(changes).unwrap_err();
        assert!(why.starts_with(place), "{why}");
    }
    let begin = "apiVersion: apiserver.config.k8s.io/v1\nkind: AuthenticationConfiguration\n";
    assert!(config::parse(begin).unwrap().is_empty());
    assert!(config::parse(&format!("{begin}anonymous: {{enabled: true}}")).unwrap_err().contains("anonymous"));
    for (enabled, path, is_valid) in [(true, "/livez", true), (true, "/api", false), (false, "/livez", false)] {
        let text = format!("{begin}anonymous: {{enabled: {enabled}, conditions: [{{path: {path}}}]}}");
        assert_eq!(config::parse(&text).is_ok(), is_valid, "{text}");
    }
    assert!(config::parse("apiVersion: v1\nkind: ConfigMap\n").is_err());
}

#[test]
fn missing_config_trusts_no_issuer_and_broken_config_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("authentication.yaml");
    assert!(Issuers::open(&file).unwrap().is_none());
    std::fs::write(&file, "apiVersion: v1\nkind: Config\n").unwrap();
    let error = Issuers::open(&file).err().unwrap().to_string();
    assert!(
        error.contains("authentication.yaml is not a valid authentication configuration: it must begin with"),
        "{error}"
    );
}

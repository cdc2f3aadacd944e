//! The order in which Ingresses have joined a host.
use super::{ADMIN, Claims, Cluster, TENANT, Withheld};

impl Cluster {
    /// The Ingresses that are served on `a.test`, by arrival, time and name, once the controller has run.
    fn order(&mut self) -> Vec<&str> {
        self.reconcile();
        let mut served: Vec<_> = self.ingresses.iter().filter(|(_, claims)| claims.serves("a.test")).collect();
        served.sort_by_key(|(_, claims)| (claims.withheld.arrival("a.test", claims.created), claims.created));
        served.into_iter().map(|(id, _)| id.as_str()).collect()
    }
}

#[test]
fn each_way_of_joining_ends_behind_those_that_were_there() {
    for is_hurried in [false, true] {
        let mut cluster = Cluster { is_hurried, ..Cluster::new() };
        cluster.write(TENANT, "blog/a", &["blog.test/"]);
        cluster.write(TENANT, "dev/a", &["dev.test/"]);
        cluster.write(TENANT, "shop/a", &["a.test/"]);

        cluster.write(TENANT, "dev/a", &["a.test/dev"]);
        cluster.write(ADMIN, "wiki/a", &["a.test/wiki"]);
        assert_eq!(cluster.order(), ["shop/a", "wiki/a"]);

        cluster.share("shop/a", Some("blog, dev"));
        assert_eq!(cluster.order(), ["shop/a", "wiki/a", "dev/a"]);

        cluster.write(TENANT, "blog/a", &["a.test/blog"]);
        assert_eq!(cluster.order(), ["shop/a", "wiki/a", "dev/a", "blog/a"]);
    }
}

#[test]
fn an_arrival_outlasts_changes_its_class_and_the_owner() {
    let mut cluster = Cluster { is_hurried: true, ..Cluster::new() };
    cluster.write(TENANT, "shop/a", &["a.test/"]);
    cluster.write(ADMIN, "wiki/a", &["a.test/wiki"]);
    cluster.write(ADMIN, "blog/a", &["a.test/blog"]);

    cluster.write(ADMIN, "blog/a", &["a.test/posts"]);
    cluster.write(ADMIN, "wiki/a", &["a.test/pages"]);
    assert_eq!(cluster.order(), ["shop/a", "wiki/a", "blog/a"]);

    // Their class is deleted, and created again.
    for is_ours in [false, true] {
        for (id, claims) in cluster.ingresses.clone() {
            cluster.store(&id, Some(Claims { is_ours, ..(*claims).clone() }));
        }
        cluster.reconcile();
    }
    assert_eq!(cluster.order(), ["shop/a", "wiki/a", "blog/a"]);

    cluster.delete("shop/a");
    assert_eq!(cluster.order(), ["wiki/a", "blog/a"]);
}

#[test]
fn a_guest_of_an_earlier_version_keeps_its_order() {
    let mut cluster = Cluster { is_hurried: true, ..Cluster::new() };
    cluster.write(TENANT, "shop/a", &["a.test/"]);
    cluster.share("shop/a", Some("api"));
    cluster.write(TENANT, "api/a", &["a.test/api"]);
    cluster.reconcile();

    let withheld = Withheld::parse(Some(r#"{"certificates":["a.test"]}"#));
    cluster.store("api/a", Some(Claims { withheld, ..(*cluster.ingresses["api/a"]).clone() }));
    assert_eq!(cluster.order(), ["api/a", "shop/a"]);

    cluster.write(TENANT, "api/a", &["a.test/api", "a.test/v2"]);
    assert_eq!(cluster.order(), ["api/a", "shop/a"]);
}

#[test]
fn an_owners_new_ingress_comes_last_too_unless_the_host_is_assigned() {
    for (is_assigned, order) in [(false, ["shop/b", "blog/a", "shop/a"]), (true, ["blog/a", "shop/a", "shop/b"])] {
        let mut cluster = Cluster { is_hurried: true, ..Cluster::new() };
        if is_assigned {
            cluster.assign("a.test", "shop,blog");
        }

        for id in ["shop/b", "blog/a", "shop/a"] {
            cluster.write(ADMIN, id, &["a.test/"]);
        }
        assert_eq!(cluster.order(), order);
    }
}

//! A singleton that saves its state through its `Instance`. It compiles with 0.1.0 and every later release.

use phalanx::actors::{Actor, Ctx, Exit, Handler, Instance, Reply};
use phalanx::{App, Member};
use serde::{Deserialize, Serialize};

struct Invoices {
    instance: Instance,
    last: u64,
}

#[derive(Serialize, Deserialize)]
struct Next;

phalanx::remote_actor!(Invoices { Next => u64 });

impl Actor for Invoices {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.instance.restore(ctx, |invoices: &mut Self, last: u64| invoices.last = last);
        Ok(())
    }
}

impl Handler<Next> for Invoices {
    fn handle(&mut self, _: Next, ctx: &mut Ctx<Self>) -> Reply<u64> {
        self.last += 1;
        self.instance.persist(ctx, &self.last, self.last)
    }
}

/// Starts the member in `dir`, and returns the next invoice number.
pub async fn run(dir: &str) -> u64 {
    let app = App::new().singleton("invoices", |instance| Invoices { instance, last: 0 });
    let member = Member::builder().name("one").dir(dir).listen("127.0.0.1:0").app(app).start().await.unwrap();

    let invoices = member.actors().singleton::<Invoices>("invoices");
    let number = invoices.ask_timeout(Next, std::time::Duration::from_secs(60)).await.unwrap();
    member.shutdown().await.unwrap();
    number
}

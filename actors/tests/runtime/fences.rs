//! Fenced subtrees and tracked requests.

use std::sync::Mutex;
use std::task::Waker;

use phalanx_actors::__private::{Delivery, Fence};

use super::*;

#[derive(Debug, Default)]
struct Switch {
    is_closed: AtomicBool,
    wakers: Mutex<Vec<Waker>>,
}

impl Fence for Switch {
    fn is_open(&self) -> bool {
        !self.is_closed.load(SeqCst)
    }

    fn wake_when_open(&self, waker: &Waker) {
        self.wakers.lock().expect("no panic").push(waker.clone());
    }
}

impl Switch {
    fn open(&self) {
        self.is_closed.store(false, SeqCst);
        self.wakers.lock().expect("no panic").drain(..).for_each(Waker::wake);
    }
}

#[test]
fn a_closed_fence_pauses_messages_and_timers_and_refuses_starts_and_graceful_stops() {
    simulated(|system| async move {
        let switch = Arc::new(Switch::default());
        let (hooks, seen_hooks) = counter();
        let eager = move |id: &str| {
            let hooks = hooks.clone();
            ChildSpec::actor(id, move || Eager(hooks.clone()))
        };
        let nested = SupervisorSpec::new("below", Strategy::OneForOne).child(ChildSpec::actor("any", || Any));
        let spec = SupervisorSpec::new("s", Strategy::OneForOne)
            .fence(switch.clone())
            .child(ChildSpec::supervisor("below", move || nested.clone()))
            .child(eager("eager"));
        let top = system.start(spec).await.expect("started");
        let any: Ref<Any> = system.lookup("s/below/any").expect("running");

        // The fence closes in the middle of a turn, with a message queued and a timer due.
        let (calls, seen) = counter();
        let (closing, timer) = (switch.clone(), calls.clone());
        any.tell(Run(Box::new(move |ctx| {
            ctx.pipe(std::future::ready(()), move |_, (), _| bump(&timer));
            closing.is_closed.store(true, SeqCst);
        })))
        .expect("queued");
        any.tell(Run(Box::new(move |_| bump(&calls)))).expect("queued");
        tokio::time::sleep(Duration::from_secs(1)).await;
        assert_eq!(seen.load(SeqCst), 0);

        assert_eq!(top.start_child(eager("late")).await, Err(ChildError::StartFailed(Exit::Killed)));
        top.terminate_child("eager").await.expect("stopped");
        assert_eq!(seen_hooks.load(SeqCst), 1, "only the first start");

        switch.open();
        run(&any, |_| ()).await;
        assert_eq!(seen.load(SeqCst), 2);
    });
}

#[test]
fn a_delivery_tells_whether_its_handler_has_begun_and_can_be_withdrawn_until_then() {
    simulated(|system| async move {
        let any = any(&system).await;
        let deliveries = [(); 3].map(|()| Arc::new(Delivery::default()));
        let ask = |at: usize| any.ask_tracked(Run(Box::new(move |_| panic!("{at}"))), None, deliveries[at].clone());
        assert!(deliveries[0].withdraw());

        let (_, second, third) = tokio::join!(biased; ask(0), ask(1), ask(2));
        assert!(matches!(&second, Err(AskError::Exited(Exit::Panic { message, .. })) if message == "1"), "{second:?}");
        assert_eq!(second, third);
        assert_eq!(deliveries.each_ref().map(|delivery| delivery.has_begun()), [false, true, false]);
        assert!(!deliveries[1].withdraw());
    });
}

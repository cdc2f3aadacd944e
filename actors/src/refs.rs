//! Actor references: [`Ref`] refers to one incarnation, and [`Named`] to the current incarnation at a path.
//!
//! Both are cheap to clone, and neither exposes actix.

use crate::actor::{Actor, Answer, MessageTo};
use crate::delivery::Delivery;
use crate::error::{AskError, SendError};
use crate::exit::Exit;
use crate::mailbox::{Answerer, Asker, Letter, Parcel, Posted, Pull, Put, Question, Ring, Timed};
use crate::note::Note;
use crate::panic::drop_foreign;
use crate::pid::Pid;
use crate::recipient::Rejected;
use crate::shell::Host;
use crate::spec::Overflow;
use crate::system::Inner;
use futures::future::BoxFuture;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// The receiving end of one incarnation.
pub(crate) struct Inbox<A: Actor> {
    pid: Pid,
    address: actix::Addr<Host<A>>,
    /// Holds the messages if the mailbox drops or keeps them. Otherwise they are in the actix channel.
    ring: Option<Arc<Ring<A>>>,
}

impl<A: Actor> Inbox<A> {
    pub(crate) fn new(pid: Pid, address: actix::Addr<Host<A>>, ring: Option<Arc<Ring<A>>>) -> Self {
        let inbox = Inbox { pid, address, ring };
        if inbox.ring.as_ref().is_some_and(|ring| ring.adopt(&inbox.pid)) {
            inbox.pull();
        }
        inbox
    }

    pub(crate) fn address(&self) -> actix::Addr<Host<A>> {
        self.address.clone()
    }

    pub(crate) fn ring(&self) -> Option<&Ring<A>> {
        self.ring.as_deref()
    }

    /// Notifies the actor that its ring has messages.
    pub(crate) fn pull(&self) {
        self.address.do_send(Parcel::new(Box::new(Pull)));
    }

    /// Bypasses actix's bound, because capacity was already reserved through the pid.
    #[inline]
    fn put<M: MessageTo<A>>(&self, message: M, asker: Option<Asker<M>>, deadline: Option<Instant>) {
        match Note::for_message(&self.pid) {
            None if deadline.is_none() => self.address.do_send(Parcel::new(Question::boxed(message, asker))),
            note => {
                let question = Question::new(message, asker);
                self.address.do_send(Parcel::new(Box::new(Timed { question, deadline, note })));
            }
        }
    }

    /// Queues a message if there is capacity or the oldest can be evicted. Otherwise returns it.
    #[inline]
    fn tell<M: MessageTo<A>>(&self, message: M) -> Result<(), (SendError, M)> {
        if let Some(ring) = &self.ring {
            return self.tell_ring(ring, message);
        }
        if let Err(error) = self.pid.reserve() {
            return Err((error, message));
        }
        self.put(message, None, None);
        Ok(())
    }

    #[inline(never)]
    fn tell_ring<M: MessageTo<A>>(&self, ring: &Ring<A>, message: M) -> Result<(), (SendError, M)> {
        if let Err(error) = self.reserve() {
            return Err((error, message));
        }
        let Err(letter) = self.post(ring, self.posted(message, None, None, None)) else { return Ok(()) };
        let letter = letter.into_any().downcast::<Posted<M>>();
        match letter.ok().and_then(|mut letter| letter.question.take().0) {
            Some(message) => Err((SendError::Closed, message)),
            // Unreachable: this is the letter that was just posted.
            None => Ok(()),
        }
    }

    /// Adds a letter to the ring, using reserved capacity or evicting the oldest. Returns the letter if the actor has
    /// exited.
    fn post(&self, ring: &Ring<A>, letter: Box<dyn Letter<A>>) -> Result<(), Box<dyn Letter<A>>> {
        let mailbox = self.pid.mailbox();
        let max = (mailbox.overflow == Overflow::DropOldest).then_some(mailbox.messages as usize);
        match ring.put(&self.pid, letter, max) {
            Put::Done { pull } => {
                if pull {
                    self.pull();
                }
            }
            Put::Instead(mut oldest) => {
                oldest.refuse(AskError::Dropped);
                drop_foreign(oldest);
            }
            Put::Closed(letter) => return Err(letter),
        }
        Ok(())
    }

    fn posted<M: MessageTo<A>>(
        &self,
        message: M,
        asker: Option<Asker<M>>,
        deadline: Option<Instant>,
        answerer: Option<Answerer>,
    ) -> Box<Posted<M>> {
        let note = Note::for_message(&self.pid);
        Box::new(Posted { question: Question::new(message, asker), deadline, answerer, note })
    }

    /// The fast path: reserves capacity if some is free and the mailbox has no ring.
    #[inline]
    fn reserved(&self) -> bool {
        self.ring.is_none() && self.pid.reserve().is_ok()
    }

    /// Reserves capacity, unless the mailbox evicts its oldest message instead.
    fn reserve(&self) -> Result<(), SendError> {
        match self.pid.mailbox().overflow {
            Overflow::DropOldest if self.pid.ending() => Err(SendError::Closed),
            Overflow::DropOldest => Ok(()),
            Overflow::Wait | Overflow::Fail => self.pid.reserve(),
        }
    }

    async fn reserve_when_free(&self) -> Result<(), SendError> {
        match self.reserve() {
            Err(SendError::Full) => self.pid.reserve_when_free().await,
            done => done,
        }
    }
}

/// A reference to one incarnation of an actor. Sending fails after that incarnation has exited, even if the actor was
/// restarted. Use [`Named`] to follow restarts.
pub struct Ref<A: Actor>(Arc<Inbox<A>>);

impl<A: Actor> Ref<A> {
    pub(crate) fn from_inbox(inbox: Arc<Inbox<A>>) -> Self {
        Ref(inbox)
    }

    pub(crate) fn inbox(&self) -> &Arc<Inbox<A>> {
        &self.0
    }

    /// Returns the pid of the incarnation.
    pub fn pid(&self) -> Pid {
        self.0.pid.clone()
    }

    /// Queues a message without waiting (OTP `cast`).
    ///
    /// If the mailbox is full, its [`Overflow`] policy either rejects the message or evicts the oldest one. Success
    /// does not guarantee that the message is handled, because the actor may exit first.
    pub fn tell<M: MessageTo<A>>(&self, message: M) -> Result<(), SendError> {
        self.0.tell(message).map_err(|(error, _)| error)
    }

    /// Like [`Ref::tell`], but returns the message if it is rejected.
    /// ```
    /// use phalanx_actors::testkit::simulate;
    /// use phalanx_actors::*;
    /// struct Printer;
    /// impl Actor for Printer {}
    /// struct Page(u32);
    /// messages!(Page => ());
    /// impl Handler<Page> for Printer {
    ///     fn handle(&mut self, _: Page, _: &mut Ctx<Self>) -> Reply<()> {
    ///         ().into()
    ///     }
    /// }
    /// simulate(0, |sim| async move {
    ///     let printer = ChildSpec::actor("printer", || Printer).mailbox(1);
    ///     sim.system().start(SupervisorSpec::new("office", Strategy::OneForOne).child(printer)).await.unwrap();
    ///     let printer = sim.system().lookup::<Printer>("office/printer").unwrap();
    ///     printer.tell(Page(1)).unwrap();
    ///     let Err(Rejected { error, message }) = printer.try_tell(Page(2)) else { panic!("the capacity is one") };
    ///     assert_eq!((error, message.0), (SendError::Full, 2));
    ///     printer.send(message).await.unwrap(); // retry, waiting for capacity
    /// });
    /// ```
    pub fn try_tell<M: MessageTo<A>>(&self, message: M) -> Result<(), Rejected<M>> {
        self.0.tell(message).map_err(|(error, message)| Rejected { error, message })
    }

    /// Like [`Ref::tell`], but waits while the mailbox is full if the policy is [`Overflow::Wait`].
    ///
    /// It takes part in tokio's cooperative scheduling, so a task that sends in a loop yields periodically even if the
    /// mailbox is never full.
    pub async fn send<M: MessageTo<A>>(&self, message: M) -> Result<(), SendError> {
        tokio::task::coop::consume_budget().await;
        if !self.0.reserved() {
            // The slow paths are boxed, here and below, to keep the future small in the common case.
            return Box::pin(self.send_when_free(message)).await;
        }
        self.0.put(message, None, None);
        Ok(())
    }

    async fn send_when_free<M: MessageTo<A>>(&self, message: M) -> Result<(), SendError> {
        self.0.reserve_when_free().await?;
        match &self.0.ring {
            Some(ring) => {
                let letter = self.0.posted(message, None, None, None);
                self.0.post(ring, letter).map_err(|_| SendError::Closed)
            }
            None => {
                self.0.put(message, None, None);
                Ok(())
            }
        }
    }

    /// Waits for mailbox capacity, then for the reply (OTP `call` without a timeout). Dropping the future cancels the
    /// request: if it is still queued, it is not handled.
    pub async fn ask<M: MessageTo<A>>(&self, message: M) -> Result<M::Reply, AskError> {
        if !self.0.reserved() {
            return Box::pin(self.ask_when_free(message, None)).await;
        }
        let (tx, rx) = oneshot::channel();
        self.0.put(message, Some(tx), None);
        // Not a call to `answered`, because the nested future has a measurable cost.
        if self.0.pid.watched() {
            return Box::pin(self.answered_watched(rx)).await;
        }
        match outcome(rx.await) {
            Some(result) => result,
            None => Err(ended(self.pid()).await),
        }
    }

    /// Like [`Ref::ask`], with a timeout of `limit`. See [`Ref::ask_until`].
    pub async fn ask_timeout<M: MessageTo<A>>(&self, message: M, limit: Duration) -> Result<M::Reply, AskError> {
        self.ask_until(message, Instant::now().checked_add(limit)).await
    }

    /// Like [`Ref::ask`], with an optional deadline.
    ///
    /// The deadline travels with the request. The actor skips a request whose deadline has passed, and a handler can
    /// read [`Ctx::deadline`](crate::Ctx::deadline) to pass it on to its own requests.
    pub async fn ask_until<M: MessageTo<A>>(
        &self,
        message: M,
        deadline: impl Into<Option<Instant>>,
    ) -> Result<M::Reply, AskError> {
        let Some(deadline) = deadline.into() else { return self.ask(message).await };
        if deadline <= Instant::now() {
            return Err(AskError::Timeout);
        }
        tokio::time::timeout_at(deadline, self.ask_due(message, deadline)).await.unwrap_or(Err(AskError::Timeout))
    }

    /// Like [`Ref::ask_until`], but sets no timer. The actor still receives the deadline. Use it if you already have a
    /// timer that drops this future.
    pub async fn ask_due<M: MessageTo<A>>(&self, message: M, deadline: Instant) -> Result<M::Reply, AskError> {
        if !self.0.reserved() {
            return Box::pin(self.ask_when_free(message, Some(deadline))).await;
        }
        let (tx, rx) = oneshot::channel();
        self.0.put(message, Some(tx), Some(deadline));
        self.answered(rx).await
    }

    /// Like [`Ref::ask_due`], and reports to `delivery` when the handler begins. A withdrawn request gets no answer.
    #[doc(hidden)]
    pub async fn ask_tracked<M: MessageTo<A>>(
        &self,
        message: M,
        deadline: Option<Instant>,
        delivery: Arc<Delivery>,
    ) -> Result<M::Reply, AskError> {
        if let Err(refused) = self.0.reserve_when_free().await {
            return Err(self.refused(refused).await);
        }

        let (tx, rx) = oneshot::channel();
        let question = Question::new(message, Some(tx));
        let note = Some(Note::tracked(&self.0.pid, delivery));
        if let Some(ring) = &self.0.ring {
            // A refused letter is dropped, which closes the channel.
            let _ = self.0.post(ring, Box::new(Posted { question, deadline, answerer: None, note }));
        } else {
            self.0.address.do_send(Parcel::new(Box::new(Timed { question, deadline, note })));
        }
        self.answered(rx).await
    }

    async fn ask_when_free<M: MessageTo<A>>(
        &self,
        message: M,
        deadline: Option<Instant>,
    ) -> Result<M::Reply, AskError> {
        if let Err(refused) = self.0.reserve_when_free().await {
            return Err(self.refused(refused).await);
        }
        let (tx, rx) = oneshot::channel();
        let Some(ring) = &self.0.ring else {
            self.0.put(message, Some(tx), deadline);
            return self.answered(rx).await;
        };
        let answerer = self.0.pid.mailbox().keep.then(|| Arc::new(watch::Sender::new(self.pid())));
        // Subscribe before posting, because the actor may take the message immediately.
        let taken = answerer.as_ref().filter(|_| self.0.pid.watched()).map(|answerer| answerer.subscribe());
        let letter = self.0.posted(message, Some(tx), deadline, answerer.clone());
        if self.0.post(ring, letter).is_err() {
            return Err(self.refused(SendError::Closed).await);
        }
        match answerer {
            None => self.answered(rx).await,
            Some(answerer) => kept(rx, answerer, taken).await,
        }
    }

    /// Asks the actor to stop. See [`Pid::stop`].
    pub fn stop(&self, reason: Exit) {
        self.0.pid.stop(reason);
    }

    /// Kills the actor. See [`Pid::kill`].
    pub fn kill(&self) {
        self.0.pid.kill();
    }

    /// Waits for the reply from this incarnation.
    async fn answered<R>(&self, answer: oneshot::Receiver<Answer<R>>) -> Result<R, AskError> {
        if self.0.pid.watched() {
            return Box::pin(self.answered_watched(answer)).await;
        }
        match outcome(answer.await) {
            Some(result) => result,
            None => Err(ended(self.pid()).await),
        }
    }

    /// Also waits for the exit, because an abandoned thread never drops the reply sender.
    async fn answered_watched<R>(&self, answer: oneshot::Receiver<Answer<R>>) -> Result<R, AskError> {
        let answer = tokio::select! {
            biased;
            answer = answer => answer,
            exit = self.0.pid.exited() => return Err(AskError::Exited(exit)),
        };
        match answer {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(why)) => Err(*why),
            Err(_) => Err(AskError::Exited(self.0.pid.exited().await)),
        }
    }

    async fn refused(&self, why: SendError) -> AskError {
        match self.0.pid.exit() {
            _ if why == SendError::Full => AskError::Full,
            Some(_) => AskError::NoProc,
            None => AskError::Exited(self.0.pid.exited().await),
        }
    }
}

/// Converts the channel's result. `None` means that the channel closed without a reply or an error, so the actor has
/// exited.
fn outcome<R>(answer: Result<Answer<R>, oneshot::error::RecvError>) -> Option<Result<R, AskError>> {
    Some(answer.ok()?.map_err(|why| *why))
}

/// Boxed because it is rare and would enlarge the future of every `ask`.
fn ended(pid: Pid) -> BoxFuture<'static, AskError> {
    Box::pin(async move { AskError::Exited(pid.exited().await) })
}

/// Waits for the exit of the incarnation that owed the reply.
async fn exited(answerer: &Answerer) -> AskError {
    let pid = answerer.borrow().clone();
    AskError::Exited(pid.exited().await)
}

/// Waits for the reply to a request in a kept mailbox.
///
/// `taken` is set if there is a watchdog, and changes when an incarnation takes the request. It is needed because an
/// abandoned thread never drops the reply sender.
async fn kept<R>(
    answer: oneshot::Receiver<Answer<R>>,
    answerer: Answerer,
    taken: Option<watch::Receiver<Pid>>,
) -> Result<R, AskError> {
    let answer = if let Some(mut taken) = taken {
        let exit = async {
            // The channel cannot close, because this function holds its sender.
            let _ = taken.changed().await;
            exited(&answerer).await
        };
        tokio::select! {
            biased;
            answer = answer => answer,
            exit = exit => return Err(exit),
        }
    } else {
        answer.await
    };
    match answer {
        Ok(Ok(reply)) => Ok(reply),
        Ok(Err(why)) => Err(*why),
        Err(_) => Err(exited(&answerer).await),
    }
}

impl<A: Actor> Clone for Ref<A> {
    fn clone(&self) -> Self {
        Ref(self.0.clone())
    }
}

impl<A: Actor> fmt::Debug for Ref<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ref({:?})", self.0.pid)
    }
}

/// A reference to the actor at a path. Each call resolves the current incarnation, so it stays valid across restarts.
pub struct Named<A: Actor> {
    path: Arc<str>,
    system: Arc<Inner>,
    actor: PhantomData<fn(A)>,
}

impl<A: Actor> Named<A> {
    pub(crate) fn new(path: &str, system: Arc<Inner>) -> Self {
        Named { path: path.into(), system, actor: PhantomData }
    }

    /// Returns the path.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// Returns the current incarnation, or `None` if none is running or the actor has a different type.
    pub fn resolve(&self) -> Option<Ref<A>> {
        self.system.lookup(&self.path)
    }

    /// See [`Ref::tell`].
    pub fn tell<M: MessageTo<A>>(&self, message: M) -> Result<(), SendError> {
        self.resolve().ok_or(SendError::NoProc)?.tell(message)
    }

    /// See [`Ref::try_tell`].
    pub fn try_tell<M: MessageTo<A>>(&self, message: M) -> Result<(), Rejected<M>> {
        match self.resolve() {
            Some(found) => found.try_tell(message),
            None => Err(Rejected { error: SendError::NoProc, message }),
        }
    }

    /// See [`Ref::send`].
    pub async fn send<M: MessageTo<A>>(&self, message: M) -> Result<(), SendError> {
        self.resolve().ok_or(SendError::NoProc)?.send(message).await
    }

    /// See [`Ref::ask`].
    pub async fn ask<M: MessageTo<A>>(&self, message: M) -> Result<M::Reply, AskError> {
        self.resolve().ok_or(AskError::NoProc)?.ask(message).await
    }

    /// See [`Ref::ask_timeout`].
    pub async fn ask_timeout<M: MessageTo<A>>(&self, message: M, limit: Duration) -> Result<M::Reply, AskError> {
        self.resolve().ok_or(AskError::NoProc)?.ask_timeout(message, limit).await
    }

    /// See [`Ref::ask_until`].
    pub async fn ask_until<M: MessageTo<A>>(
        &self,
        message: M,
        deadline: impl Into<Option<Instant>>,
    ) -> Result<M::Reply, AskError> {
        self.resolve().ok_or(AskError::NoProc)?.ask_until(message, deadline).await
    }

    /// Returns the pid of the current incarnation.
    pub fn pid(&self) -> Option<Pid> {
        self.resolve().map(|found| found.pid())
    }

    /// Asks the current incarnation to stop. See [`Pid::stop`].
    pub fn stop(&self, reason: Exit) {
        if let Some(found) = self.resolve() {
            found.stop(reason);
        }
    }

    /// Kills the current incarnation. See [`Pid::kill`].
    pub fn kill(&self) {
        if let Some(found) = self.resolve() {
            found.kill();
        }
    }
}

impl<A: Actor> Clone for Named<A> {
    fn clone(&self) -> Self {
        Named { path: self.path.clone(), system: self.system.clone(), actor: PhantomData }
    }
}

impl<A: Actor> fmt::Debug for Named<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Named({})", self.path)
    }
}

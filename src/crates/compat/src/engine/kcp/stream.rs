//! A task's handle to one stream with a released peer.

use super::shared::Shared;
use crate::kcp::endpoint::Handle;
use arctic_core::model::Mono;
use arctic_transport::{
    Instance,
    multiplexer::{Multiplexer, Progress},
    packet::frame::StreamId,
};
use std::{sync::Arc, task::Context};

/// Dropping it resets the stream, unless both directions have ended.
pub struct Stream(StreamView);

/// A reference to a stream that does not reset the stream when dropped.
#[derive(Clone)]
pub struct StreamView {
    shared: Arc<Shared>,
    session: Handle,
    stream: StreamId,
}

/// What a task waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interest {
    Read,
    Write,
    Failure,
}

impl Stream {
    pub(super) fn new(shared: Arc<Shared>, session: Handle, stream: StreamId) -> Self {
        Self(StreamView { shared, session, stream })
    }

    pub fn view(&self) -> &StreamView {
        &self.0
    }
}

impl StreamView {
    pub fn id(&self) -> StreamId {
        self.stream
    }

    /// Returns the time on the multiplexer's clock.
    pub fn now(&self) -> Mono {
        self.shared.now()
    }

    /// Returns the target peer's process, if it has named itself and the session has not ended.
    pub fn instance(&self) -> Option<Instance> {
        self.shared.lock().endpoint.peer_instance(self.session)
    }

    /// Runs `work` on the stream's multiplexer, if it still exists.
    pub fn with<T>(&self, work: impl FnOnce(&mut Multiplexer) -> T) -> Option<T> {
        self.shared.run_for(self.session, |state| state.endpoint.session(self.session).map(|bond| work(bond)))
    }

    /// Runs an operation on the stream. If it is blocked, the task is woken once it may succeed.
    pub fn poll(
        &self,
        cx: &mut Context<'_>,
        interest: Interest,
        work: impl FnOnce(&mut Multiplexer, Mono) -> Progress,
    ) -> Progress {
        let now = self.now();
        self.shared.run_for(self.session, |state| {
            let Some(multiplexer) = state.endpoint.session(self.session) else {
                return Progress::Reset { untouched: false };
            };
            let progress = work(multiplexer, now);
            if progress == Progress::Blocked {
                let wakers = state.wakers.entry((self.session, self.stream)).or_default();
                let slot = match interest {
                    Interest::Read => &mut wakers.reader,
                    Interest::Write => &mut wakers.writer,
                    Interest::Failure => &mut wakers.failure,
                };
                *slot = Some(cx.waker().clone());
            }
            progress
        })
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        let StreamView { shared, session, stream } = &self.0;
        shared.run_for(*session, |state| {
            state.wakers.remove(&(*session, *stream));
            if let Some(session) = state.endpoint.session(*session) {
                session.streams.detach(*stream);
            }
        });
    }
}

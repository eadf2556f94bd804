//! Performs the allocator's I/O in the background. Range rows are written in order, but results may arrive in
//! any order.

use netdb::{NetDb, NodeId, Request, Table};
use netnode_plan::numbers::allocator::{RANGES, Ticket};
use tokio::{sync::oneshot, task::JoinSet};

use super::task::Command;

/// The writes, requests and responses that are in flight.
pub(super) struct Effects {
    db: NetDb,
    table: Table,
    in_flight: JoinSet<Option<Command>>,
    /// Completes when the most recently queued row write has finished.
    last_write: Option<oneshot::Receiver<()>>,
}

impl Effects {
    pub(super) fn new(db: NetDb, table: Table) -> Self {
        Self { db, table, in_flight: JoinSet::new(), last_write: None }
    }

    /// Returns the next result to pass to the allocator, and stays pending if nothing is in flight. This
    /// method is cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Command> {
        match self.in_flight.join_next().await {
            // Ignore a task that panicked. The panic has already been reported, and the allocator retries the
            // operation.
            Some(result) => result.ok().flatten(),
            None => std::future::pending().await,
        }
    }

    /// Writes a range row after all earlier writes have finished. A value of `None` deletes the row.
    pub(super) fn write(&mut self, write: Ticket, key: Vec<u8>, value: Option<Vec<u8>>) {
        let table = self.table.clone();
        let (written, wait) = oneshot::channel();
        let before = self.last_write.replace(wait);
        self.in_flight.spawn(async move {
            if let Some(before) = before {
                // Wait for the previous write to end. An error means that its sender was dropped, so that write has
                // ended in this case too.
                let _ = before.await;
            }
            let taken = match value {
                Some(value) => table.upsert(&key, value).await.is_ok(),
                None => table.delete(&key).await.is_ok(),
            };
            // Let the next queued write start. Sending fails harmlessly if no write is waiting.
            let _ = written.send(());
            let shown = table.get(&key).await.ok()?.into_iter().next();
            let result: Command = Box::new(move |task| {
                let shown = shown.as_ref().map(|row| &*row.entry);
                task.allocator.handle_write(task.now(), write, taken, shown);
            });
            Some(result)
        });
    }

    /// Writes a row to an auxiliary table, in no particular order. A value of `None` deletes the row.
    pub(super) fn annotate(&mut self, table: &Table, key: Vec<u8>, value: Option<Vec<u8>>) {
        let table = table.clone();
        self.in_flight.spawn(async move {
            // Ignore errors. No caller waits for this write, and the allocator later compares these rows with its own
            // state.
            let _ = match value {
                Some(value) => table.upsert(&key, value).await,
                None => table.delete(&key).await,
            };
            None
        });
    }

    /// Sends a request to another node's allocator.
    pub(super) fn ask(&mut self, ask: Ticket, to: NodeId, question: Vec<u8>) {
        let db = self.db.clone();
        self.in_flight.spawn(async move {
            let answer = db.ask(to, RANGES, question).await.ok();
            let result: Command = Box::new(move |task| {
                task.allocator.handle_answer(task.now(), ask, answer.as_deref());
            });
            Some(result)
        });
    }

    /// Responds to a request from another node's allocator.
    pub(super) fn answer(&mut self, request: Request, answer: Vec<u8>) {
        self.in_flight.spawn(async move {
            // An error means that the node is stopping.
            let _ = request.answer(answer).await;
            None
        });
    }
}

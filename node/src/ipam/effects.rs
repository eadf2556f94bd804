//! Writes rows, in order, and asks other nodes, as the allocator says. Results come back in any order.

use netdb::{NetDb, NodeId, Request, Table};
use netnode_plan::numbers::allocator::{RANGES, Ticket};
use tokio::{sync::oneshot, task::JoinSet};

use super::task::Command;

/// What is under way.
pub(super) struct Effects {
    db: NetDb,
    table: Table,
    under_way: JoinSet<Option<Command>>,
    /// Resolves when the last row is written.
    last_write: Option<oneshot::Receiver<()>>,
}

impl Effects {
    pub(super) fn new(db: NetDb, table: Table) -> Self {
        Self { db, table, under_way: JoinSet::new(), last_write: None }
    }

    /// The next result, to be handed in; waits for ever if nothing is under way. Nothing is lost when the future is
    /// dropped.
    pub(super) async fn next(&mut self) -> Option<Command> {
        match self.under_way.join_next().await {
            // A panic has been reported where it happened; the allocator asks again.
            Some(result) => result.ok().flatten(),
            None => std::future::pending().await,
        }
    }

    /// Writes a row (`None`: deletes it) after all that were to be written before.
    pub(super) fn write(&mut self, write: Ticket, key: Vec<u8>, value: Option<Vec<u8>>) {
        let table = self.table.clone();
        let (written, wait) = oneshot::channel();
        let before = self.last_write.replace(wait);
        self.under_way.spawn(async move {
            if let Some(before) = before {
                // An error means that it ended, which is as good.
                let _ = before.await;
            }
            let taken = match value {
                Some(value) => table.upsert(&key, value).await.is_ok(),
                None => table.delete(&key).await.is_ok(),
            };
            // There may be no next write.
            let _ = written.send(());
            let shown = table.get(&key).await.ok()?.into_iter().next();
            let result: Command = Box::new(move |task| {
                let shown = shown.as_ref().map(|row| &*row.entry);
                task.allocator.handle_write(task.now(), write, taken, shown);
            });
            Some(result)
        });
    }

    /// Writes a row of another table (`None`: deletes it).
    pub(super) fn annotate(&mut self, table: &Table, key: Vec<u8>, value: Option<Vec<u8>>) {
        let table = table.clone();
        self.under_way.spawn(async move {
            // Nothing waits for these rows, and the allocator compares them with its state later.
            let _ = match value {
                Some(value) => table.upsert(&key, value).await,
                None => table.delete(&key).await,
            };
            None
        });
    }

    /// Asks another node.
    pub(super) fn ask(&mut self, ask: Ticket, to: NodeId, question: Vec<u8>) {
        let db = self.db.clone();
        self.under_way.spawn(async move {
            let answer = db.ask(to, RANGES, question).await.ok();
            let result: Command = Box::new(move |task| {
                task.allocator.handle_answer(task.now(), ask, answer.as_deref());
            });
            Some(result)
        });
    }

    /// Answers what another node asked.
    pub(super) fn answer(&mut self, request: Request, answer: Vec<u8>) {
        self.under_way.spawn(async move {
            // The node is stopping.
            let _ = request.answer(answer).await;
            None
        });
    }
}

//! Partitions the cluster into halves, writes on both sides, and times convergence after the partition heals.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context, Result};
use netdb_tests::rows::Table;
use tokio::time::{Instant, interval};

use crate::{
    figure::Figure,
    testbed::{NETWORK, Testbed, progress},
};

const SPAN: Duration = Duration::from_secs(20);
/// The number of writes on each side, spread over the time of the partition.
const WRITES: u32 = 100;
const CONVERGENCE_TIMEOUT: Duration = Duration::from_mins(1);
/// The number of keys in the table that both sides write: few, so that most are written on both.
const SHARED_KEYS: usize = 80;

pub(super) async fn measure(testbed: &mut Testbed, rounds: usize) -> Result<()> {
    for round in 0..rounds {
        progress(&format!("cut in halves for {SPAN:?}, {} of {rounds}", round + 1));
        once(testbed).await?;
    }
    Ok(())
}

async fn once(testbed: &mut Testbed) -> Result<()> {
    // Assign nodes to the two sides of the partition alternately, so that both sides have nodes that joined early.
    let side = |rest: usize| (0..testbed.count()).filter(move |place| place % 2 == rest);
    let (left, right): (Vec<usize>, Vec<usize>) = (side(0).collect(), side(1).collect());
    let apart = (addresses(testbed, &left)?, addresses(testbed, &right)?);
    testbed.wire.as_ref().context("no namespace")?.cut(&apart.0, &apart.1).await?;
    let mut beat = interval(SPAN / WRITES);
    for n in 0..WRITES {
        beat.tick().await;
        for side in [&left, &right] {
            let place = side.get(testbed.chance(side.len())).copied().context("an empty side")?;
            write(testbed, place, n).await?;
        }
    }
    let began = Instant::now();
    testbed.wire.as_ref().context("no namespace")?.heal().await?;
    testbed.agree(CONVERGENCE_TIMEOUT).await?;
    testbed.time(Figure::Heal, began.elapsed());
    Ok(())
}

fn addresses(testbed: &Testbed, side: &[usize]) -> Result<Vec<IpAddr>> {
    side.iter().map(|place| Ok(testbed.node(*place)?.address().ip())).collect()
}

/// Writes or deletes a row, of either lifetime.
async fn write(testbed: &mut Testbed, place: usize, n: u32) -> Result<()> {
    let client = testbed.client(place)?;
    let (own, shared) = (Table::owner(NETWORK, "halves"), Table::cluster(NETWORK, "halves-shared"));
    let (mine, ours) =
        (format!("endpoint-{}", n % 4), format!("service-{}", testbed.chance(SHARED_KEYS)));
    let value = format!("{n:0>84}");
    match testbed.chance(4) {
        0 => own.put(&client, &mine, &value).await.map(drop),
        // Ignore the error, because the row may not exist.
        1 => own.delete(&client, &mine).await.map(drop).or(Ok(())),
        2 => shared.delete(&client, &ours).await.map(drop).or(Ok(())),
        _ => shared.put(&client, &ours, &value).await.map(drop),
    }
}

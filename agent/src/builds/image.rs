//! Builds an image from a Dockerfile.
//!
//! ```text
//! source ─► context ─► private engine (user, network, cgroups) ─► base images ─► steps ─► an archive that nodes load
//! ```
//! The steps share the network of an idle container, which has the same egress as any other build. Base images come
//! from the node's own engine, which pulls them as usual.

use std::fs::{self, File};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use optimus_common::artifact::ARTIFACT_MAX;
use optimus_common::build::{BuildNetwork, Failure, IMAGE_OF_BUILD, Order, Outcome, Word};
use optimus_common::protocol::{LAST_LINES_MAX, TEXT_MAX};
use optimus_common::units::Bytes;
use optimus_host::bundle::{self, Packed};
use tokio::sync::watch;

use super::engine::{self, ImageEngine};
use super::work::{End, Log, blocking, disk_is_full, offer};
use super::{Builds, dockerfile, reach, room};
use crate::driver::container::build::{BuildError, build_image, hold_network, save_image};
use crate::isolation::network::{Network, RESOLVER, Way};
use crate::logs;
use crate::manager::make_dir;

/// Limit on the engine's output. The rest is dropped, with a notice in the log.
const OUTPUT_MAX: u64 = 8 << 20;
/// Maximum uncompressed image size.
const IMAGE_MAX: Bytes = Bytes::mib(8 * 1024);
/// Attempt number under which the engine's output is logged.
const ATTEMPT: u32 = 2;

impl From<BuildError> for End {
    fn from(error: BuildError) -> End {
        match error {
            BuildError::Failed(why) => End::failed(why),
            error => End::Broken(error.to_string()),
        }
    }
}

/// Builds the image and uploads it. `file` is the path of the Dockerfile.
pub(super) async fn build(builds: &Arc<Builds>, order: &Order, file: &str, tell: &watch::Sender<Word>, log: &Log) -> Result<Outcome, End> {
    let (dir, plan) = (builds.dir_of(order.id), &order.plan);
    make_dir(&dir)?;
    room::clear(&dir);
    let source = builds.config.artifacts.file(order.source).await.map_err(|error| End::Broken(error.to_string()))?;
    let context = dir.join(room::CONTEXT);
    let (this, to, path) = (builds.clone(), context.clone(), file.trim_start_matches("./").to_owned());
    let bases = blocking(move || {
        this.sweep_caches();
        let mut bases = Vec::new();
        let change = |text: String| {
            let (found, text) = dockerfile::bases(&text);
            bases = found;
            text
        };
        bundle::write_changed(File::open(source.path())?, &mut File::create(to)?, &path, change)?;
        Ok(bases)
    });
    let bases = bases.await?;

    let ImageEngine { engine, way, dir: _kept } = Box::pin(engine::start(builds, order, log)).await?;
    tell.send_replace(Word::Step(1));
    log.remark(ATTEMPT - 1, &format!("$ docker build -f {file}"));
    // The steps join this container's network even if they get no egress. It starts out empty.
    let (holder, pid) = Box::pin(hold_network(&engine, &RESOLVER.to_string(), hosts())).await?;
    let steps_way = match plan.network {
        BuildNetwork::None => None,
        BuildNetwork::Internet => Some(blocking(move || Ok(Network::way_out_of(pid)?)).await?),
    };
    let servers = order.servers.clone();
    let servers = blocking(move || Ok(room::addresses(&servers))).await?;
    let (remark_dir, env) = (dir.clone(), log.env.clone());
    let remark = move |text: String| Log { dir: remark_dir.clone(), env: env.clone() }.remark(u32::MAX - 1, &text);
    let reaching = |way: Option<Way>| {
        let (servers, remark) = (servers.clone(), remark.clone());
        async move {
            match way {
                Some(way) => reach::serve(way, servers, remark).await.map_err(End::from),
                None => std::future::pending().await,
            }
        }
    };

    let image = format!("{IMAGE_OF_BUILD}:{}", order.id);
    let printed = AtomicU64::new(0);
    let say = |text: &str| {
        let before = printed.fetch_add(text.len() as u64, Ordering::Relaxed);
        match before {
            ..OUTPUT_MAX => log.remark(ATTEMPT, text.trim_end_matches('\n')),
            _ if before - OUTPUT_MAX < text.len() as u64 => log.remark(ATTEMPT, "what follows is too much, and is not kept"),
            _ => {}
        }
    };
    let network = format!("container:{holder}");
    let building = async {
        for base in &bases {
            say(&format!("{}: as this node has it, or can fetch it", base.image));
            Box::pin(builds.config.container.lend(&base.image, &base.name, &engine)).await?;
        }
        build_image(&engine, &context, file, plan, &image, &network, say).await
    };
    let built = tokio::select! {
        built = tokio::time::timeout(plan.timeout.as_duration(), building) => built,
        Err(broken) = reaching(way) => return Err(broken),
        Err(broken) = reaching(steps_way) => return Err(broken),
        full = disk_is_full(log) => return Err(End::Broken(full)),
    };
    let failed = |why: String| {
        let last_lines = logs::last_lines(&dir, ATTEMPT).unwrap_or_default();
        debug_assert!(last_lines.len() <= LAST_LINES_MAX && last_lines.iter().all(|line| line.len() <= TEXT_MAX));
        End::Failed(Failure { why, last_lines })
    };
    match built {
        Err(_) => return Err(failed(format!("the image was not done within `build.timeout`, {}", plan.timeout))),
        Ok(Err(BuildError::Failed(why))) => return Err(failed(why)),
        Ok(built) => built?,
    }

    tell.send_replace(Word::Step(2));
    let (tar, file) = (dir.join(room::IMAGE), dir.join(room::ARTIFACT));
    save_image(&engine, &image, &tar, IMAGE_MAX).await?;
    let (this, id, to) = (builds.clone(), order.id, file.clone());
    let packed = blocking(move || {
        this.end(id); // the next image build need not wait for this upload
        let content = Bytes(fs::metadata(&tar)?.len());
        let mut out = File::options().read(true).write(true).create(true).truncate(true).open(&to)?;
        let (digest, size) = bundle::compress(File::open(&tar)?, &mut out)?;
        fs::remove_file(&tar)?;
        if size > ARTIFACT_MAX {
            return Err(End::failed(format!(
                "the image takes {} compressed, more than the {} possible",
                size.human(),
                ARTIFACT_MAX.human()
            )));
        }
        Ok(Packed { digest, size, files: 1, content })
    });
    let packed = packed.await?;
    offer(builds, order, &packed, &file).await?;
    Ok(Outcome { artifact: packed.digest, image: Some(image) })
}

/// Returns the host's `/etc/hosts` entries as `name:address`, for use in the steps.
fn hosts() -> Vec<String> {
    let text = fs::read_to_string("/etc/hosts").unwrap_or_default();
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default());
    let named = lines.flat_map(|line| {
        let mut words = line.split_whitespace();
        let address = words.next().and_then(|word| word.parse::<IpAddr>().ok()).filter(|address| !address.is_loopback());
        words.filter_map(move |name| Some(format!("{name}:{}", address?))).collect::<Vec<_>>()
    });
    named.take(100).collect()
}

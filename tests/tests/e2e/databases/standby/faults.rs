//! Random faults while clients write. `OPTIMUS_STANDBY_FAULTS` sets their number, and `OPTIMUS_SEED` their order.

use std::time::Duration;

use optimus_tests::loop_image::{LoopImage, run};
use optimus_tests::rng::{TestRng, number_from_env, seed_from_env};

use super::*;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    PowerOff,
    PowerOffWithLeader,
    Kill,
    Stop,
    Isolate,
    DropIncoming,
    DropOutgoing,
    CutReplication,
    CutTcp,
    FullDisk,
    HungDisk,
}

/// A file system of its own for a host's volumes.
struct Disk {
    image: LoopImage,
    mount: String,
}

impl Disk {
    fn mount(site: &Site, host: usize) -> Self {
        let image = LoopImage::with_size(3 << 30).unwrap();
        let mount = site.hosts.cluster.agents[host]
            .data()
            .join("volumes")
            .display()
            .to_string();
        fs::create_dir_all(&mount).unwrap();
        run("mount", &["--bind", image.path().to_str().unwrap(), &mount]).unwrap();
        Disk { image, mount }
    }

    fn freeze(&self, option: &str) {
        run("fsfreeze", &[option, &self.mount]).unwrap();
    }

    fn filler(&self) -> String {
        self.image.path().join("filler").display().to_string()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = run("umount", &["--lazy", &self.mount]);
    }
}

/// Thaws a disk also when the test fails, because its processes could not be killed otherwise.
struct Hang<'a>(&'a Disk);

impl<'a> Hang<'a> {
    fn begin(disk: &'a Disk) -> Self {
        disk.freeze("--freeze");
        Hang(disk)
    }
}

impl Drop for Hang<'_> {
    fn drop(&mut self) {
        self.0.freeze("--unfreeze");
    }
}

#[test]
fn useless_primary_is_replaced_and_a_busy_one_is_not() {
    let mut disks = Vec::new();
    let mut site = Site::start(0);
    disks.extend((0..HOSTS).map(|host| Disk::mount(&site, host)));
    site.deploy("standby = true\nbackup = false\nconstraints = ['node.name != host-2']")
        .expect(0);
    let (first, second) = site.wait_in_sync();
    // A long query that writes nothing looks like one that waits for its disk.
    site.sql("do $$ begin while clock_timestamp() < now() + '18 s' loop end loop; end $$");
    assert!(!site.events().contains("failed over"), "{}", site.events());
    site.start_writers();

    let hang = Hang::begin(&disks[first]);
    site.wait_for_primary_on(second);
    site.wait_for_writes(0..HOSTS);
    drop(hang);
    assert_eq!(site.wait_in_sync(), (second, first));

    site.inject(Fault::CutTunnels, second);
    site.wait_for_primary_on(first);
    site.wait_for_writes(others(second));
    site.hosts.heal();
    site.assert_no_loss();
}

#[test]
fn random_faults_lose_no_acknowledged_row() {
    use Kind::*;
    let mut rng = TestRng(seed_from_env("OPTIMUS_SEED"));
    // The disks must outlive the cluster.
    let mut disks = Vec::new();
    let mut site = Site::start(0);
    disks.extend((0..HOSTS).map(|host| Disk::mount(&site, host)));
    site.deploy("standby = true").expect(0);
    site.start_writers();
    let (mut primary, mut standby) = site.wait_in_sync();
    let mut is_settled = true;
    for round in 1..=number_from_env("OPTIMUS_STANDBY_FAULTS", 100) {
        let kind = rng.pick(&[
            PowerOff,
            PowerOffWithLeader,
            Kill,
            Stop,
            Isolate,
            DropIncoming,
            DropOutgoing,
            CutReplication,
            CutTcp,
            FullDisk,
            HungDisk,
        ]);
        let host = rng.pick(&[primary, primary, primary, standby]);
        let partner = primary + standby - host;
        eprintln!(
            "fault {round}: {kind:?} of host-{host}; the primary is on host-{primary}; settled: {is_settled}"
        );
        let mut hang = None;
        match kind {
            HungDisk => hang = Some(Hang::begin(&disks[host])),
            CutTcp => site.inject(Fault::CutTunnels, host),
            PowerOff | PowerOffWithLeader => {
                site.hosts
                    .make_leader(if kind == PowerOff { partner } else { host });
                site.inject(Fault::PowerOff, host);
            }
            Kill => site
                .server_pids(host)
                .into_iter()
                .for_each(|pid| send_signal(pid, libc::SIGKILL)),
            Stop => site
                .server_pids(host)
                .into_iter()
                .for_each(|pid| site.hosts.freeze(pid)),
            Isolate => site.inject(Fault::Isolate, host),
            DropIncoming => site.inject(Fault::DropIncoming, host),
            DropOutgoing => site.inject(Fault::DropOutgoing, host),
            CutReplication => site.hosts.inject(Fault::CutOneWay(host, partner)),
            FullDisk => {
                run("fallocate", &["--length", "4G", &disks[host].filler()]).unwrap_err();
                // The server fails only once it has used up its recycled segments.
                site.try_sql("do $$ begin for i in 1..24 loop perform pg_logical_emit_message(false, 'test', ''), pg_switch_wal(); end loop; end $$");
            }
        }
        // Some faults end in the middle of the failover. One that hits an unsettled pair may need its end.
        if is_settled && rng.below(4) > 0 {
            site.wait_for_writes([HOSTS - primary - standby]);
        } else {
            std::thread::sleep(Duration::from_millis(rng.below(5000)));
        }
        drop(hang);
        if kind == FullDisk {
            fs::remove_file(disks[host].filler()).unwrap();
        }
        site.hosts.heal();
        is_settled = rng.below(5) > 0;
        if is_settled {
            site.wait_for_writes(0..HOSTS);
            eprintln!("{} rows are present", site.assert_no_loss());
            (primary, standby) = site.wait_in_sync();
        }
    }
    site.wait_in_sync();
    site.wait_for_writes(0..HOSTS);
    eprintln!("{} rows are present", site.assert_no_loss(),);
}

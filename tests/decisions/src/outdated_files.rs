//! The files that a move leaves on a volume's earlier node.

use optimus_common::RunId;
use optimus_common::model::volumes::VolumeSource;
use optimus_core::volume_moves::{DEFAULT_DEADLINE, MoveRequest, plan_move};

use super::backup_destinations::host;
use super::*;

#[test]
fn volume_is_not_created_automatically_while_a_node_has_outdated_files() {
    let mut world = World::new(2);
    let volume = VolumeKey::of_database(&key("db")).unwrap();
    world.apply(Command::SetVolume {
        volume: Volume {
            key: volume.clone(),
            node: host(0),
        },
    });
    let request = MoveRequest {
        id: RunId(id(7)),
        to: host(1),
        source: VolumeSource::Target,
        deadline: DEFAULT_DEADLINE,
    };
    let planned = plan_move(&world.state, &volume, request, world.now)
        .map_err(|refused| refused.detail)
        .unwrap();
    let command = |step| Command::MoveVolume {
        key: volume.clone(),
        id: RunId(id(7)),
        step,
    };
    world.apply(command(VolumeMoveStep::Begin(Box::new(planned))));
    world.apply(command(VolumeMoveStep::Rebind));
    world.apply(Command::RemoveVolume {
        key: volume.clone(),
        keeps_files: false,
    });
    assert_eq!(world.state.nodes_with_outdated_files(&volume), [host(0)]);
    assert_eq!(
        world.state.volume_location(&volume),
        VolumeLocation::Missing
    );

    world.apply(command(VolumeMoveStep::Erased(host(0))));
    assert_eq!(
        world.state.volume_location(&volume),
        VolumeLocation::Anywhere
    );
}

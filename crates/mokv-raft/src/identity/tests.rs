//! Tests of opening and updating a data directory.

use mokv_base::environment::disk::OsDisk;
use mokv_base::environment::disk::sim::SimDisk;
use mokv_base::environment::runtime::DiskTasks;

use super::*;
use mokv_base::types::IncarnationHistory;

async fn open_dir(path: &Path, name: &str) -> Result<DataDir, IdentityError> {
    let tasks = Tasks::from_os().expect("seed");
    DataDir::open(&tasks, Arc::new(OsDisk), path.to_owned(), name).await
}

#[tokio::test]
async fn identity_survives_restart_and_rename() {
    let dir = tempfile::TempDir::new().expect("directory");
    let path = dir.path().join("a/b");
    let first = open_dir(&path, "old").await.expect("new").identity();
    assert_eq!((first.name.as_str(), &first.cluster_id), ("old", &None));
    let renamed = open_dir(&path, "new").await.expect("again");
    assert_eq!(renamed.identity(), Identity { name: "new".into(), ..first });
    renamed.set_cluster_id("c1").await.expect("cluster");
    renamed.set_cluster_id("c1").await.expect("no change");
    assert!(matches!(renamed.set_cluster_id("c2").await, Err(IdentityError::OtherCluster { .. })));
    let known = renamed.identity();
    drop(renamed);
    assert_eq!(open_dir(&path, "new").await.expect("again").identity(), known);
    assert_eq!(known.cluster_id.as_deref(), Some("c1"));
}

#[tokio::test]
async fn incarnation_and_refusal_are_persisted() {
    let dir = tempfile::TempDir::new().expect("directory");
    let first = open_dir(dir.path(), "a").await.expect("new");
    assert_eq!(first.identity().incarnations, IncarnationHistory::default());
    let one = first.begin_start().await.expect("start");
    first.close().await;
    let second = open_dir(dir.path(), "a").await.expect("again");
    assert_eq!(second.identity().incarnations, one);
    let two = second.begin_start().await.expect("start");
    assert_eq!((two.start().incarnation, two.numbers().len()), (2, 2));
    two.check_after(one.start()).expect("the next one");
    second.refuse("an old copy:\nmove it away").await.expect("note");
    second.close().await;
    match open_dir(dir.path(), "a").await {
        Err(IdentityError::Refused { reason, .. }) => assert_eq!(reason, "an old copy: move it away"),
        other => panic!("{:?}", other.map(|dir| dir.identity())),
    }
}

async fn open_on(disk: &SimDisk) -> Result<DataDir, IdentityError> {
    let tasks = Tasks::new(1, DiskTasks::Inline);
    DataDir::open(&tasks, Arc::new(disk.clone()), "/data".into(), "a").await
}

#[tokio::test]
async fn left_marker_survives_power_loss() {
    let disk = SimDisk::default();
    let data_dir = open_on(&disk).await.expect("new");
    data_dir.note_left(None).await.expect("note");
    data_dir.close().await;
    let refused = open_on(&disk.crash(|_| false)).await.err().expect("it has left");
    assert!(matches!(refused, IdentityError::Left(_)), "{refused}");
}

#[tokio::test]
async fn a_failed_restore_blocks_the_start_until_one_succeeds() {
    let (disk, tasks) = (SimDisk::default(), Tasks::new(1, DiskTasks::Inline));
    let begin = async |disk: &SimDisk| {
        DataDir::open_empty(&tasks, Arc::new(disk.clone()), "/data".into(), "a").await.expect("an empty directory")
    };
    begin(&disk).await.close().await;
    let disk = disk.crash(|_| false);
    assert!(matches!(open_on(&disk).await, Err(IdentityError::Unrestored(_))));
    let again = begin(&disk).await;
    again.set_cluster_id("c1").await.expect("an identity");
    again.close_restored().await;
    assert_eq!(open_on(&disk).await.expect("restored").identity().cluster_id.as_deref(), Some("c1"));
}

#[tokio::test]
async fn directory_lock_is_exclusive() {
    let dir = tempfile::TempDir::new().expect("directory");
    let first = open_dir(dir.path(), "a").await.expect("first");
    assert!(matches!(open_dir(dir.path(), "a").await, Err(IdentityError::InUse(_))));
    first.close().await;
    open_dir(dir.path(), "a").await.expect("the lock is given back");
}

#[tokio::test]
#[allow(clippy::disallowed_methods)]
async fn a_directory_without_its_identity_is_refused() {
    let dir = tempfile::TempDir::new().expect("directory");
    drop(open_dir(dir.path(), "a").await.expect("new"));
    std::fs::create_dir(dir.path().join(LOG)).expect("log");
    std::fs::remove_file(dir.path().join(FILE)).expect("remove");
    drop(open_dir(dir.path(), "a").await.expect("an empty log says nothing"));
    std::fs::write(dir.path().join(LOG).join("1.log"), b"x").expect("segment");
    std::fs::remove_file(dir.path().join(FILE)).expect("remove");
    assert!(matches!(open_dir(dir.path(), "a").await, Err(IdentityError::Missing(_))));
}

//! Runs the job files in `tests/cluster/compat/recipes`, which were written for other systems.

use std::path::Path;

use crate::cluster::Cluster;
use crate::compat::slurm::Site;
use crate::program::{Running, program_at};
use crate::skip::skip;

#[tokio::test]
#[ignore = ".ci/run"]
async fn slurm_array_and_its_summary_run_unchanged() {
    let cluster = Cluster::of(3).await;
    let site = Site::new().await;
    for dir in ["logs", "texts"] {
        std::fs::create_dir(site.path(dir)).unwrap();
    }
    let names: Vec<String> = (1..=12).map(|number| format!("texts/{number}.txt")).collect();
    for (number, name) in names.iter().enumerate() {
        site.write(name, &format!("text {number:02}\n"));
    }
    site.write("files.txt", &names.join("\n"));
    site.copy_recipes(&["lines.slurm", "summary.slurm"]);
    let array = site.run(&cluster, &[0], &["sbatch", "--parsable", "lines.slurm"]).await.success();
    let after = format!("--dependency=afterok:{}", array.trim());
    site.run(&cluster, &[1], &["sbatch", "--wait", &after, "summary.slurm"]).await.success();
    let expected: String = (0..12).map(|number| format!("TEXT {number:02}\n")).collect();
    assert_eq!(site.read("summary.txt"), expected);
    assert_eq!(site.read(&format!("logs/convert_{}_7.out", array.trim())), "task 7 converts texts/7.txt\n");
}

#[tokio::test]
#[ignore = ".ci/run"]
async fn makefile_builds_its_pages_on_all_nodes() {
    if std::process::Command::new("make").arg("--version").output().is_err() {
        skip("make is not installed");
        return;
    }
    let cluster = Cluster::of(2).await;
    let site = Site::new().await;
    std::fs::create_dir(site.path("posts")).unwrap();
    for name in ["first", "second"] {
        site.write(&format!("posts/{name}.md"), &format!("# The {name} post\n"));
    }
    site.copy_recipes(&["Makefile"]);
    let mut make = program_at("make".as_ref(), site.path("").as_path());
    let program = Path::new(env!("CARGO_BIN_EXE_flockwork")).parent().unwrap().display();
    make.env("PATH", format!("{program}:{}", std::env::var("PATH").unwrap()));
    make.env("FLOCKWORK_ADDR", cluster.node(0).http_addr()).current_dir(site.path(""));
    Running::start(make, ["site"]).finish().await.success();
    assert_eq!(site.read("second.html"), "<h1>The second post</h1>\n");
    assert_eq!(site.read("first.html"), "<h1>The first post</h1>\n");
}

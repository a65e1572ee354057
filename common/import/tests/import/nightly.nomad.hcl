job "nightly" {
  type = "batch"
  periodic {
    crons            = ["@daily"]
    prohibit_overlap = true
    time_zone        = "Europe/Berlin"
  }
  group "report" {
    constraint {
      attribute = "${meta.disk}"
      value     = "ssd"
    }
    task "extract" {
      driver = "exec"
      config {
        command = "/usr/local/bin/extract"
        args    = ["--all", "--since", "1d"]
      }
      resources {
        cores  = 1
        memory = 512
        memory_max = 1024
      }
    }
    task "load" {
      driver = "raw_exec"
      config {
        command = "/usr/local/bin/load"
      }
      user = "app"
    }
  }
}

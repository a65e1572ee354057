job "example" {
  datacenters = ["dc1"]
  type        = "service"

  constraint {
    attribute = "${attr.kernel.name}"
    value     = "linux"
  }

  update {
    max_parallel      = 1
    min_healthy_time  = "10s"
    progress_deadline = "10m"
    auto_revert       = false
    canary            = 1
  }

  group "cache" {
    count = 2

    network {
      port "db" {
        to = 6379
      }
    }

    service {
      name = "redis-cache"
      port = "db"
      check {
        type     = "tcp"
        interval = "10s"
        timeout  = "2s"
      }
    }

    restart {
      attempts = 2
      mode     = "fail"
    }

    task "redis" {
      driver = "docker"
      config {
        image          = "redis:7"
        ports          = ["db"]
        auth_soft_fail = true
      }
      template {
        data        = "x"
        destination = "local/x"
      }
      env {
        ADDR  = "${NOMAD_ADDR_db}"
        LEVEL = "info"
      }
      resources {
        cpu    = 500
        memory = 256
      }
    }
  }
}

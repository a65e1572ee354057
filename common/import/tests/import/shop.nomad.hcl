variable "tag" {
  default = "1.4"
}
variable "db_password" {}
locals {
  image = "${local.registry}/shop:${var.tag}"
  registry = "registry.example"
}

job "shop" {
  datacenters = ["dc1"]
  priority = 70
  meta {
    team = "sales"
  }
  update {
    max_parallel = 2
    auto_revert = true
  }
  group "web" {
    count = 3
    network {
      port "http" {}
    }
    spread {
      attribute = "${meta.zone}"
      target "a" {
        percent = 70
      }
    }
    affinity {
      attribute = "${attr.cpu.arch}"
      value = "arm64"
      weight = -20
    }
    restart {
      delay = "15s"
      interval = "10m"
      attempts = 2
    }
    service {
      name = "storefront"
      port = "http"
      tags = ["traefik.enable=true", "traefik.http.routers.shop.rule=Host(`shop.example`)"]
      check {
        type = "http"
        path = "/healthz"
        interval = "5s"
        timeout = "2s"
        check_restart {
          limit = 4
          grace = "1m"
        }
      }
    }
    task "migrate" {
      driver = "docker"
      lifecycle {
        hook = "prestart"
      }
      config {
        image = local.image
        command = "./migrate"
      }
    }
    task "app" {
      driver = "docker"
      kill_signal = "SIGINT"
      kill_timeout = "30s"
      config {
        image = local.image
        ports = ["http"]
        args = ["--listen", ":${NOMAD_PORT_http}", "--config", "${NOMAD_TASK_DIR}/shop.conf"]
      }
      env {
        DB_PASSWORD = var.db_password
        SHARD = "shard-${NOMAD_ALLOC_INDEX}"
      }
      template {
        data = "db {{ range nomadService \"db\" }}{{ .Address }}:{{ .Port }}{{ else }}none{{ end }}\n"
        destination = "local/shop.conf"
        change_mode = "signal"
        change_signal = "SIGHUP"
      }
      template {
        data = "API_KEY={{ with nomadVar \"nomad/jobs/shop\" }}{{ .api_key }}{{ end }}"
        destination = "secrets/app.env"
        env = true
      }
      resources {
        cpu = 1000
        memory = 256
      }
    }
  }
  group "db" {
    network {
      port "sql" {
        to = 5432
      }
    }
    volume "data" {
      type = "host"
      source = "shop_data"
    }
    task "postgres" {
      driver = "docker"
      config {
        image = "postgres:17"
        ports = ["sql"]
      }
      volume_mount {
        volume = "data"
        destination = "/var/lib/postgresql/data"
      }
      service {
        name = "db"
        port = "sql"
      }
    }
  }
  group "exporter" {
    network {
      port "metrics" {}
    }
    task "exporter" {
      driver = "exec"
      config {
        command = "local/start.sh"
        args = ["${NOMAD_ADDR_metrics}"]
      }
      template {
        data = "#!/bin/bash\nexec exporter --id $NOMAD_ALLOC_INDEX --listen $1\n"
        destination = "local/start.sh"
      }
    }
  }
}

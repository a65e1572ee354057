variable "image" {
  default = "nginx"
}
variable "tag" {
  type    = string
  default = "1.27"
}
variable "copies" {
  default = 2
}
variable "token" {
  type = string
}
locals {
  version = "v${var.tag}"
}

job "site" {
  group "web" {
    count = var.copies
    task "nginx" {
      driver = "docker"
      config {
        image = "${var.image}:${var.tag}"
      }
      env {
        HOST    = "${NOMAD_IP_http}"
        TOKEN   = var.token
        VERSION = local.version
      }
    }
  }
}

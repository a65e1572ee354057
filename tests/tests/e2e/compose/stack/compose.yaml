# Every service reports what it observes with observe.sh. The reports must be the same under Docker Compose and Optimus.
x-base: &base
  image: optimus-test/busybox:1
  stop_grace_period: 1s
  restart: unless-stopped

services:
  # It lists no port, and has every kind of name.
  my_store:
    <<: *base
    image: optimus-test/declares:1
    command: httpd -f -p 7000 -h /
    hostname: store.lan
    container_name: the_store
    networks:
      default:
        aliases: [store.example.test]
    volumes: [./observe.sh:/observe.sh:ro, shared:/shared]

  # `expose` selects a private network, and the second port is not listed.
  private:
    <<: *base
    command: sh -c "httpd -p 7002 -h /; exec httpd -f -p 7001 -h /"
    expose: [7001]
    healthcheck:
      test: wget -q -O /dev/null http://private:7001/mark
      interval: 1s
      retries: 120
    hostname: private
    volumes: [./observe.sh:/observe.sh:ro]

  confined:
    <<: *base
    command: sleep 100000
    hostname: confined
    user: "1234:2345"
    group_add: ["77"]
    working_dir: /tmp
    read_only: true
    init: true
    tty: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    shm_size: 96m
    tmpfs: ["/scratch:size=8m,mode=1777"]
    sysctls: { net.core.somaxconn: "777" }
    extra_hosts: ["fixed.example.test:192.0.2.7"]
    # Not `nofile`, which a command from `docker exec` does not get reliably.
    ulimits: { sigpending: { soft: 1000, hard: 2000 } }
    env_file: app.env
    environment:
      - APP_DEFAULT=${UNSET:-fallback}
      - APP_DOLLAR=a$$b
      - APP_URL=http://my_store:7000/
      - APP_PASSWORD=${STORE_PASSWORD}
      - APP_OPTIONAL_TOKEN
      - PORT=4321
    depends_on:
      private: { condition: service_healthy }
    volumes: [./observe.sh:/observe.sh:ro, "shared:/shared:ro"]

  once:
    <<: *base
    command: sh -c "echo ran >> /shared/once"
    restart: "no"
    volumes: [shared:/shared]

  retried:
    <<: *base
    command: sh -c "echo ran >> /shared/retried; test $$(busybox wc -l < /shared/retried) -ge 2"
    restart: on-failure
    volumes: [shared:/shared]

volumes:
  shared:

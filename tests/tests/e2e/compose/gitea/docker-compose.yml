x-optimus:
  backup: daily

services:
  gitea:
    image: optimus-test/gitea:1
    user: app
    command: sh -c "cat /etc/gitea.ini >/tmp/app.ini && exec gitea web --config /tmp/app.ini"
    restart: unless-stopped
    environment:
      - GITEA_WORK_DIR=/data
      - REVISION=${REVISION:-1}
    volumes:
      - repositories:/data
      - ../files/app.ini:/etc/gitea.ini
    depends_on:
      db: { condition: service_healthy }

  db:
    image: optimus-test/database:1
    user: app
    restart: unless-stopped
    stop_signal: SIGINT
    environment:
      - PGDATA=/data/pg
      - DB_PASSWORD=${DB_PASSWORD}
      - REVISION=${REVISION:-1}
    command:
      - sh
      - -c
      - |
        export PATH=$$(echo /usr/lib/postgresql/*/bin):$$PATH
        if [ ! -d /data/pg ]; then
          echo "$$DB_PASSWORD" >/tmp/password
          initdb --username gitea --pwfile /tmp/password --encoding UTF8
          echo "host all all all scram-sha-256" >>/data/pg/pg_hba.conf
        fi
        exec postgres -c listen_addresses='*' -k /tmp
    healthcheck:
      test: /usr/lib/postgresql/*/bin/pg_isready --host db
      interval: 2s
      retries: 100

volumes:
  repositories:

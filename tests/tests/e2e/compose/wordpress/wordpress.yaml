# slogan: WordPress with MariaDB, in Coolify's template format.
# port: 80

x-optimus:
  backup: daily

services:
  wordpress:
    image: optimus-test/wordpress:1
    command: php -S 0.0.0.0:80 -t /srv/wordpress
    stop_signal: SIGINT
    environment:
      - SERVICE_URL_WORDPRESS_80
      - WORDPRESS_URL=$SERVICE_URL_WORDPRESS
      - WORDPRESS_DB_USER=$SERVICE_USER_WORDPRESS
      - WORDPRESS_DB_PASSWORD=$SERVICE_PASSWORD_WORDPRESS
      - REVISION=${REVISION:-1}
    volumes:
      - type: bind
        source: ./wp-config.php
        target: /srv/wordpress/wp-config.php
        content: |
          <?php
          define('DB_HOST', 'maria_db');
          define('DB_NAME', 'wordpress');
          define('DB_USER', getenv('WORDPRESS_DB_USER'));
          define('DB_PASSWORD', getenv('WORDPRESS_DB_PASSWORD'));
          define('WP_HOME', getenv('WORDPRESS_URL'));
          define('WP_HTTP_BLOCK_EXTERNAL', true);
          define('DISABLE_WP_CRON', true);
          $table_prefix = 'wp_';
          require_once ABSPATH . 'wp-settings.php';
    depends_on: [maria_db]

  # The image declares its data directory as a VOLUME, and the file names neither that nor a port.
  maria_db:
    image: optimus-test/database:1
    environment:
      - DB_USER=$SERVICE_USER_WORDPRESS
      - DB_PASSWORD=$SERVICE_PASSWORD_WORDPRESS
      - REVISION=${REVISION:-1}
    command:
      - sh
      - -c
      - |
        [ -d /data/mysql ] || mariadb-install-db --no-defaults --datadir=/data --user=app --skip-test-db --force
        echo "create database if not exists wordpress; grant all on wordpress.* to '$$DB_USER' identified by '$$DB_PASSWORD';" | sed 's/; /;\n/' >/tmp/init.sql
        exec mariadbd --no-defaults --datadir=/data --user=app --socket=/tmp/sock --skip-name-resolve --init-file=/tmp/init.sql
    healthcheck:
      test: mariadb --socket=/tmp/sock -e 'select 1'
      interval: 2s
      retries: 100

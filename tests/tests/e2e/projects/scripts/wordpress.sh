generate() {
  cp --recursive /opt/optimus-test/wordpress/. .
  # Debian links some files to other packages, which this test does not need.
  find . -type l -delete
  # Debian packages the themes separately.
  mkdir --parents wp-content/themes/plain
  echo '/* Theme Name: Plain */' >wp-content/themes/plain/style.css
  echo '<title><?php single_post_title(); ?></title>' >wp-content/themes/plain/index.php
  cat >wp-config.php <<'PHP'
<?php
define('DB_HOST', getenv('WORDPRESS_DB_HOST'));
define('DB_NAME', getenv('WORDPRESS_DB_NAME'));
define('DB_USER', getenv('WORDPRESS_DB_USER'));
define('DB_PASSWORD', getenv('WORDPRESS_DB_PASSWORD'));
define('WP_DEFAULT_THEME', 'plain');
$table_prefix = 'wp_';
// No update checks, and no other requests.
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('DISABLE_WP_CRON', true);
require_once ABSPATH . 'wp-settings.php';
PHP
}

install() {
  expect 'Success!' browse '/wp-admin/install.php?step=2' \
    --data "weblog_title=Blog&user_name=ana&admin_password=$PASSWORD&admin_password2=$PASSWORD&admin_email=ana@example.test"
  expect 'Log Out' browse /wp-login.php --data "log=ana&pwd=$PASSWORD&redirect_to=$URL/wp-admin/profile.php"
  # WordPress offers this structure, without /index.php, only on a server that routes unknown paths to it.
  expect 'value="/%postname%/"' browse /wp-admin/options-permalink.php
  local nonce
  nonce=$(browse /wp-admin/options-permalink.php | grep --only-matching --perl-regexp 'name="_wpnonce" value="\K\w+')
  expect 'Permalink structure updated' browse /wp-admin/options-permalink.php \
    --data "_wpnonce=$nonce&selection=/%25postname%25/&permalink_structure=/%25postname%25/"
}

show() { browse /wp-login.php; }

# rest ROUTE [CURL_OPTION...]
rest() { browse "/?rest_route=/wp/v2/$1" --header "X-WP-Nonce: $(browse '/wp-admin/admin-ajax.php?action=rest-nonce')" "${@:2}"; }

write_data() {
  echo "content of $1" >"../$1.txt"
  rest posts --data "title=$1&status=publish"
  rest media --form "file=@../$1.txt"
}

check_data() {
  expect "\"rendered\":\"$1\"" rest posts
  expect "<title>$1</title>" browse "/$1/"
  expect "content of $1" browse "$(rest media | tr -d "\\\\" | grep --only-matching "/wp-content/uploads/[0-9/]*$1.txt" | sed -n 1p)"
}

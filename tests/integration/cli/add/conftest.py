from tests.integration.cli import home_user

user = home_user.user
instant_sleep = home_user.instant_sleep

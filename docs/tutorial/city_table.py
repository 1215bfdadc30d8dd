from dataclasses import dataclass

from shardkv import Client, Table


@dataclass
class City:
    geonameid: int
    name: str
    countrycode: str
    population: int


CITIES = Table("cities", City, key="geonameid", indexes={"by_size": ("countrycode", "population")})

with Client(codec="json") as db:
    cities = db.table(CITIES)
    for country in ["IS", "NO"]:
        cities.put_many(City(**row) for _, row in db.scan(prefix=f"city:{country}:"))

    print(cities.get(3413829))
    for city in cities.index("by_size").scan("NO", reverse=True, limit=3):
        print(city.name, city.population)
